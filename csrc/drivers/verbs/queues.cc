#include "drivers/verbs/queues.h"

#include <arpa/inet.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <utility>

#include "base/env.h"
#include "base/ids.h"

namespace theseus::verbs {
namespace {

constexpr uint32_t kPsnMask = 0xffffff;
constexpr uint8_t kRnrTimer = 12;       // 0.64 ms
constexpr uint8_t kEndlessRetries = 7;  // while the receiver has no receive posted
constexpr uint8_t kHopLimit = 255;
constexpr uint32_t kReceivesInAPost = 16;

// Queues and registrations both count as locked memory.
Status creation_failure(const Port& port, const std::string& what, int error) {
  Status failure = Status::from_errno("cannot " + what + " on RDMA port " + port.name(), error);
  const Status limit = error == ENOMEM || error == EPERM ? check_locked_memory(SIZE_MAX) : Status();
  return limit.ok() ? failure : Status::system(failure.message() + "; " + limit.message());
}

bool in_one_subnet(const Gid& a, const Gid& b) { return std::memcmp(a.data(), b.data(), sizeof(Gid) / 2) == 0; }

int flags_of(Registration::Access access) {
  const bool relaxed = access != Registration::Access::OrderedWrite && library()->reg_mr_iova2 != nullptr &&
                       settings::ib_relaxed_ordering() != 0;
  return (access == Registration::Access::Read ? 0 : abi::kLocalWrite | abi::kRemoteWrite) |
         (relaxed ? abi::kRelaxedOrdering : 0);
}

abi::Memory* register_range(const Domain& domain, void* data, size_t bytes, int flags) {
  if ((flags & abi::kRelaxedOrdering) == 0) return library()->reg_mr(domain.get(), data, bytes, flags);
  return library()->reg_mr_iova2(domain.get(), data, bytes, reinterpret_cast<uintptr_t>(data),
                                 static_cast<unsigned>(flags));
}

// It points into `write`.
[[gnu::always_inline]] inline abi::SendRequest request_for(const Write& write) {
  abi::SendRequest request{};
  request.id = write.id;
  request.segments = const_cast<abi::Segment*>(&write.from);
  request.segment_count = write.from.length == 0 ? 0 : 1;  // a segment's length of 0 would mean 2 GiB
  request.opcode = write.notifies ? abi::kWriteWithImmediate : abi::kWrite;
  request.flags = (write.signalled ? abi::kSignalled : 0U) | (write.is_inline ? abi::kInline : 0U);
  request.immediate = htonl(write.immediate);
  request.remote_address = write.to;
  request.remote_key = write.remote_key;
  return request;
}

}  // namespace

Result<Domain> Domain::make(const Port& port) {
  abi::Domain* const own = library()->alloc_pd(port.context());
  if (own == nullptr) return creation_failure(port, "allocate a protection domain", errno);
  Domain made(port);
  made.domain_.reset(own, [](abi::Domain* domain) {
    if (library()->dealloc_pd != nullptr) library()->dealloc_pd(domain);
  });
  return made;
}

Result<std::unique_ptr<Registration>> Registration::make(const Domain& domain, void* data, size_t bytes,
                                                         Access access) {
  abi::Memory* const memory = register_range(domain, data, bytes, flags_of(access));
  if (memory == nullptr) return creation_failure(domain.port(), "register " + std::to_string(bytes) + " bytes", errno);
  return std::make_unique<Registration>(domain, memory);
}

Result<std::unique_ptr<Registration>> Registration::make_on_device(const Domain& domain, void* data, size_t bytes,
                                                                   const DmaBuf& dmabuf, Access access) {
  const int flags = flags_of(access) | (access == Access::Read ? 0 : abi::kRemoteRead);
  abi::Memory* memory = nullptr;
  if (dmabuf.fd >= 0 && library()->reg_dmabuf_mr != nullptr) {
    memory = library()->reg_dmabuf_mr(domain.get(), dmabuf.offset, bytes, reinterpret_cast<uintptr_t>(data), dmabuf.fd,
                                      flags);
  }
  if (memory == nullptr) memory = register_range(domain, data, bytes, flags);
  if (memory != nullptr) return std::make_unique<Registration>(domain, memory);
  return Status::system(creation_failure(domain.port(), "register a GPU's memory", errno).message() +
                        "; that needs Linux 5.12 with NVIDIA's open driver, or the module nvidia_peermem");
}

Result<std::shared_ptr<CompletionQueue>> CompletionQueue::make(const Port& port, int entries, uint64_t key) {
  abi::Queue* const queue =
      // NOLINTNEXTLINE(performance-no-int-to-ptr): a key that verbs only hands back
      library()->create_cq(port.context(), entries, reinterpret_cast<void*>(key), port.channel(), 0);
  if (queue == nullptr) return creation_failure(port, "create a completion queue", errno);
  return std::make_shared<CompletionQueue>(queue);
}

std::span<abi::Completion> CompletionQueue::poll(std::span<abi::Completion> room) const {
  const int count = queue_->context->poll(queue_, static_cast<int>(room.size()), room.data());
  return room.first(static_cast<size_t>(std::max(count, 0)));
}

// A random first packet number keeps the packets of an earlier pair with the same number out.
QueuePair::QueuePair(const Domain& domain, std::shared_ptr<CompletionQueue> queue, abi::Pair* pair,
                     const PortAddress& address, uint64_t receive_id)
    : domain_(domain),
      port_(domain.port()),
      queue_(std::move(queue)),
      pair_(pair),
      address_{address, pair->number, static_cast<uint32_t>(random_id().low) & kPsnMask},
      receive_id_(receive_id) {}

Result<std::shared_ptr<QueuePair>> QueuePair::make(const Domain& domain, std::shared_ptr<CompletionQueue> queue,
                                                   uint32_t sends, uint32_t receives, uint64_t receive_id,
                                                   uint32_t inline_bytes) {
  const Port& port = domain.port();
  const Result<PortAddress> address = port.address();
  if (!address.ok()) return address.status();
  abi::PairDescription description{
      nullptr, queue->get(), queue->get(), nullptr, {sends, receives, 1, 1, inline_bytes}, abi::kReliableConnection, 0};
  abi::Pair* const made = library()->create_qp(domain.get(), &description);
  if (made == nullptr) return creation_failure(port, "create a queue pair", errno);
  auto pair = std::make_shared<QueuePair>(domain, std::move(queue), made, *address, receive_id);
  abi::PairAttributes attributes{};
  attributes.state = abi::kInit;
  attributes.pkey_index = static_cast<uint16_t>(settings::ib_pkey());
  attributes.port = static_cast<uint8_t>(port.number());
  attributes.access = abi::kRemoteWrite;
  THESEUS_TRY(pair->modify(attributes, abi::kPkeyIndex | abi::kPort | abi::kAccess,
                           "initialise a queue pair (see NCCL_IB_PKEY)"));
  THESEUS_TRY(pair->post_receives(receives));
  if (settings::ib_ece()) pair->query_ece();
  return pair;
}

void QueuePair::query_ece() {
  address_.has_ece = library()->query_ece != nullptr && library()->set_ece != nullptr &&
                     library()->query_ece(pair_, &address_.ece) == 0;
}

Status QueuePair::set_ece(const PairAddress& peer) {
  abi::Ece offered = peer.ece;
  const int error = address_.has_ece && peer.has_ece ? library()->set_ece(pair_, &offered) : EOPNOTSUPP;
  address_.has_ece = error == 0;
  if (error == 0 || error == EOPNOTSUPP) return {};
  return Status::from_errno("RDMA port " + port_.name() + " refuses its peer's ECE options (see NCCL_IB_ECE_ENABLE)",
                            error);
}

Status QueuePair::modify(abi::PairAttributes attributes, int mask, const std::string& what) {
  const int error = library()->modify_qp(pair_, &attributes, mask | abi::kState);
  return error == 0 ? Status() : Status::from_errno("RDMA port " + port_.name() + " cannot " + what, error);
}

Status QueuePair::connect(const PairAddress& peer, FabricClass fabric_class) {
  const PortAddress& own = address_.port;
  const std::string what = "connect GID " + text_of(own.gid) + " to " + text_of(peer.port.gid);
  if (own.ethernet != peer.port.ethernet) {
    return Status::system("RDMA port " + port_.name() + " cannot " + what +
                          ": one is RoCE and the other InfiniBand; choose ports of one kind with NCCL_IB_HCA");
  }
  abi::PairAttributes attributes{};
  attributes.state = abi::kReadyToReceive;
  attributes.mtu = std::min(own.mtu, peer.port.mtu);
  attributes.peer_number = peer.number;
  attributes.receive_psn = peer.psn & kPsnMask;
  attributes.peer_reads = 1;
  attributes.rnr_timer = kRnrTimer;
  attributes.path.lid = peer.port.lid;
  attributes.path.service_level = fabric_class.service_level;
  attributes.path.port = static_cast<uint8_t>(port_.number());
  if (own.needs_route || peer.port.needs_route || !in_one_subnet(own.gid, peer.port.gid)) {
    attributes.path.is_global = 1;
    attributes.path.route = {peer.port.gid, 0, own.gid_index, kHopLimit, fabric_class.traffic_class};
  }
  const bool to_itself = peer.number == address_.number && peer.port.gid == own.gid && peer.port.lid == own.lid;
  attributes.access = abi::kRemoteRead | abi::kRemoteWrite;
  if (!to_itself) THESEUS_TRY(set_ece(peer));
  THESEUS_TRY(modify(attributes,
                     abi::kAddress | abi::kMtu | abi::kPeerNumber | abi::kReceivePsn | abi::kPeerReads |
                         abi::kRnrTimer | (to_itself ? abi::kAccess : 0),
                     what));
  if (!to_itself) listed_.emplace(ListedPath::Ends{own.gid, peer.port.gid});
  attributes = {};
  attributes.state = abi::kReadyToSend;
  attributes.timeout = static_cast<uint8_t>(settings::ib_timeout());
  attributes.retries = static_cast<uint8_t>(settings::ib_retry_count());
  attributes.rnr_retries = kEndlessRetries;
  attributes.send_psn = address_.psn;
  attributes.reads = 1;
  THESEUS_TRY(modify(attributes, abi::kTimeout | abi::kRetries | abi::kRnrRetries | abi::kSendPsn | abi::kReads, what));
  if (address_.has_ece) query_ece();
  return {};
}

Status QueuePair::write(const Write& write) {
  abi::SendRequest request = request_for(write);
  return post(request);
}

Status QueuePair::write(const Write& first, const Write& second) {
  abi::SendRequest requests[] = {request_for(first), request_for(second)};
  requests[0].next = &requests[1];
  return post(requests[0]);
}

Status QueuePair::read(uint64_t id, const abi::Segment& into, uint64_t from, uint32_t remote_key) {
  const Write reversed{.id = id, .from = into, .to = from, .remote_key = remote_key};
  abi::SendRequest request = request_for(reversed);
  request.opcode = abi::kRead;
  return post(request);
}

[[gnu::always_inline]] inline Status QueuePair::post(abi::SendRequest& request) {
  abi::SendRequest* refused = nullptr;
  const int error = pair_->context->post_send(pair_, &request, &refused);
  return error == 0 ? Status() : Status::from_errno("cannot post a work request", error);
}

Status QueuePair::post_receives(uint32_t count) {
  abi::ReceiveRequest chain[kReceivesInAPost];
  abi::ReceiveRequest* refused = nullptr;
  while (count > 0) {
    const uint32_t length = std::min(count, kReceivesInAPost);
    for (uint32_t i = 0; i < length; ++i) chain[i] = {receive_id_, chain + i + 1, nullptr, 0};
    chain[length - 1].next = nullptr;
    count -= length;
    const int error = pair_->context->post_receive(pair_, chain, &refused);
    if (error != 0) return Status::from_errno("cannot post a receive", error);
  }
  return {};
}

uint32_t immediate_of(const abi::Completion& completion) { return ntohl(completion.immediate); }

Status failure_of(const abi::Completion& completion) {
  constexpr int kRetriesExceeded = 12;  // IBV_WC_RETRY_EXC_ERR
  std::string text = library()->wc_status_str(completion.status);
  if (static_cast<int>(completion.status) == kRetriesExceeded)
    text += " (if only large messages fail, a switch likely has an MTU of 1500, below the ports')";
  return Status::remote(text);
}

}  // namespace theseus::verbs
