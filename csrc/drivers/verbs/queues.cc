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

// Queues and registrations both count as locked memory.
Status creation_failure(const Port& port, const std::string& what, int error) {
  Status failure = Status::from_errno("cannot " + what + " on RDMA port " + port.name(), error);
  const Status limit = error == ENOMEM || error == EPERM ? check_locked_memory(SIZE_MAX) : Status();
  return limit.ok() ? failure : Status::system(failure.message() + "; " + limit.message());
}

bool in_one_subnet(const Gid& a, const Gid& b) { return std::memcmp(a.data(), b.data(), sizeof(Gid) / 2) == 0; }

}  // namespace

Result<std::unique_ptr<Registration>> Registration::make(const Port& port, void* data, size_t bytes, Access access) {
  const int flags = access == Access::Read ? 0 : abi::kLocalWrite | abi::kRemoteWrite;
  // A receiver reads only after the write's completion, so the order of its bytes does not matter.
  const bool relaxed = library()->reg_mr_iova2 != nullptr && settings::ib_relaxed_ordering() != 0;
  abi::Memory* const memory =
      relaxed ? library()->reg_mr_iova2(port.domain(), data, bytes, reinterpret_cast<uintptr_t>(data),
                                        static_cast<unsigned>(flags | abi::kRelaxedOrdering))
              : library()->reg_mr(port.domain(), data, bytes, flags);
  if (memory == nullptr) return creation_failure(port, "register " + std::to_string(bytes) + " bytes", errno);
  return std::make_unique<Registration>(memory);
}

// Without relaxed ordering, since a read has to flush the writes before it.
Result<std::unique_ptr<Registration>> Registration::make_on_device(const Port& port, void* data, size_t bytes,
                                                                   int dmabuf) {
  constexpr int kFlags = abi::kLocalWrite | abi::kRemoteWrite | abi::kRemoteRead;
  abi::Memory* memory = nullptr;
  if (dmabuf >= 0 && library()->reg_dmabuf_mr != nullptr) {
    memory = library()->reg_dmabuf_mr(port.domain(), 0, bytes, reinterpret_cast<uintptr_t>(data), dmabuf, kFlags);
  }
  if (memory == nullptr) memory = library()->reg_mr(port.domain(), data, bytes, kFlags);
  if (memory != nullptr) return std::make_unique<Registration>(memory);
  return Status::system(creation_failure(port, "register a GPU's memory", errno).message() +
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
QueuePair::QueuePair(const Port& port, std::shared_ptr<CompletionQueue> queue, abi::Pair* pair,
                     const PortAddress& address, uint64_t receive_id)
    : port_(port),
      queue_(std::move(queue)),
      pair_(pair),
      address_{address, pair->number, static_cast<uint32_t>(random_id().low) & kPsnMask},
      receive_id_(receive_id) {}

Result<std::shared_ptr<QueuePair>> QueuePair::make(const Port& port, std::shared_ptr<CompletionQueue> queue,
                                                   uint32_t sends, uint32_t receives, uint64_t receive_id) {
  const Result<PortAddress> address = port.address();
  if (!address.ok()) return address.status();
  abi::PairDescription description{
      nullptr, queue->get(), queue->get(), nullptr, {sends, receives, 1, 1, 0}, abi::kReliableConnection, 1};
  abi::Pair* const made = library()->create_qp(port.domain(), &description);
  if (made == nullptr) return creation_failure(port, "create a queue pair", errno);
  auto pair = std::make_shared<QueuePair>(port, std::move(queue), made, *address, receive_id);
  abi::PairAttributes attributes{};
  attributes.state = abi::kInit;
  attributes.pkey_index = static_cast<uint16_t>(settings::ib_pkey());
  attributes.port = static_cast<uint8_t>(port.number());
  attributes.access = abi::kRemoteWrite;
  THESEUS_TRY(pair->modify(attributes, abi::kPkeyIndex | abi::kPort | abi::kAccess,
                           "initialise a queue pair (see NCCL_IB_PKEY)"));
  THESEUS_TRY(pair->post_receives(receives));
  return pair;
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
  attributes.access = abi::kRemoteRead;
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
  return modify(attributes, abi::kTimeout | abi::kRetries | abi::kRnrRetries | abi::kSendPsn | abi::kReads, what);
}

Status QueuePair::write(const Write& write) {
  abi::SendRequest request{};
  request.id = write.id;
  request.opcode = abi::kWriteWithImmediate;
  request.immediate = htonl(write.immediate);
  request.remote_address = write.to;
  request.remote_key = write.remote_key;
  return post(request, write.from);
}

Status QueuePair::read(uint64_t id, const abi::Segment& into, uint64_t from, uint32_t remote_key) {
  abi::SendRequest request{};
  request.id = id;
  request.opcode = abi::kRead;
  request.remote_address = from;
  request.remote_key = remote_key;
  return post(request, into);
}

Status QueuePair::post(abi::SendRequest request, abi::Segment segment) {
  request.segments = &segment;
  request.segment_count = segment.length == 0 ? 0 : 1;  // a segment's length of 0 would mean 2 GiB
  abi::SendRequest* refused = nullptr;
  const int error = pair_->context->post_send(pair_, &request, &refused);
  return error == 0 ? Status() : Status::from_errno("cannot post a work request", error);
}

Status QueuePair::post_receives(uint32_t count) {
  abi::ReceiveRequest request{receive_id_, nullptr, nullptr, 0};
  abi::ReceiveRequest* refused = nullptr;
  for (uint32_t i = 0; i < count; ++i) {
    const int error = pair_->context->post_receive(pair_, &request, &refused);
    if (error != 0) return Status::from_errno("cannot post a receive", error);
  }
  return {};
}

uint32_t immediate_of(const abi::Completion& completion) { return ntohl(completion.immediate); }

Status failure_of(const abi::Completion& completion) {
  return Status::remote(library()->wc_status_str(completion.status));
}

}  // namespace theseus::verbs
