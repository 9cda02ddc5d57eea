#include "transport/gpu/proxy_end.h"

#include <algorithm>
#include <cstring>
#include <string>
#include <utility>

#include "base/log.h"
#include "drivers/cuda/deferred_free.h"
#include "transport/gpu/end_marker.h"

namespace theseus {
namespace {

// The pinned memory of an end: its flags, its lines, and its slots unless all are on the GPU. The counter and the words
// are written by different sides: a cache line each.
constexpr size_t kPostedAt = 64;
constexpr size_t kLinesAt = 256;
static_assert(kPostedAt + 2 * sizeof(device::U64) * ProxyEnd::kSlots <= kLinesAt);

size_t slots_at(const ProxyOptions& options) {
  const size_t lines = size_t{ProxyEnd::kSlots} * options.lines * device::kLineBytes;
  return kLinesAt + (lines + kLinesAt - 1) / kLinesAt * kLinesAt;
}

// A message's signature hash is its tag, and above that the rail of the next message in its slot.
constexpr int kTagBits = 16;
constexpr uint32_t kTagMask = (1U << kTagBits) - 1;

// Kernels use load_of_link() and its like (kernels/flags.cuh); this is the other side of the same flags.
uint64_t load_acquire(const device::U64* flag) { return __atomic_load_n(flag, __ATOMIC_ACQUIRE); }
void store_release(device::U64* flag, uint64_t value) { __atomic_store_n(flag, value, __ATOMIC_RELEASE); }

// Messages of kernels to a peer.
class ProxySender final : public ProxyEnd {
 public:
  ProxySender(ProxyContext& context, const Connection& connection, ProxyOptions options, const DeviceRange* on_device,
              void* pinned)
      : ProxyEnd(context, connection, std::move(options), on_device, pinned) {}

  Status open() override { return port_on(connection_.rail).status(); }

  Result<bool> advance() override {
    const uint64_t before = moved_ + returned_;
    yields_ = false;
    while (!settled()) {
      const Result<bool> sent = send_next();
      if (!sent.ok()) return sent;
      if (!*sent) break;
      ++moved_;
      ++context_.sent;
    }
    return_slots();
    return yields_ || moved_ + returned_ != before;
  }

  uint64_t released() override {
    uint64_t messages = 0;
    for (SendPort* port : ports_) messages += port == nullptr ? 0 : port->released();
    return messages;
  }

  // A kernel that has lent a buffer waits for all its slots before it ends.
  void list_awaited(Awaited& awaited) override {
    const bool slots_taken = !settled() && moved_ == returned_ + kSlots;
    if (port_full_ || slots_taken || (moved_ != returned_ && !context_.buffers.empty())) {
      awaited.ranks.push_back(connection_.peer);
    }
  }

 private:
  // A message whose slot the kernel does not have back.
  struct Sent {
    SendPort* reader = nullptr;  // null: the message was copied
    uint64_t ticket = 0;
    NicBuffers::Held buffer;
  };

  Result<SendPort*> port_on(int rail) {
    ports_.resize(std::max(ports_.size(), static_cast<size_t>(rail) + 1));
    SendPort*& port = ports_[static_cast<size_t>(rail)];
    if (port != nullptr) return port;
    const Result<SendPort*> opened =
        context_.links.send_port(connection_.peer, rail, connection_.channel, link_.slot_bytes);
    if (!opened.ok()) return opened;
    prepare_slots(rail);
    return port = *opened;
  }

  // False: the kernel has not posted it, the port is full, or it yields to other ends.
  Result<bool> send_next() {
    const uint64_t number = moved_ + 1, posted = load_acquire(word());
    const bool in_lines = posted >> 48 != (number & 0xffff);
    std::optional<MessageHead> head = {{static_cast<uint32_t>(posted), static_cast<uint32_t>(posted >> 32)}};
    if (in_lines) head = link_.line_count > 0 ? MessageLines(link_, number).poll() : std::nullopt;
    if (!head.has_value()) return false;
    const uint32_t bytes = head->bytes & ~device::kByReference;
    if (bytes > link_.slot_bytes || (in_lines && !MessageLines(link_, number).fits(head->bytes))) {
      return Status::internal("a kernel posted a message of " + std::to_string(bytes) + " bytes, which no slot holds");
    }
    context_.before_send();
    // Other ends may still hold messages of earlier calls. If those do not move, their peers may be waiting for this
    // one.
    const bool is_later = next_is_later();
    yields_ = is_later && std::exchange(yielded_at_, context_.sent_in_turn) != context_.sent_in_turn;
    if (yields_) return false;
    int& rail = rails_[moved_ % kSlots];
    const Result<SendPort*> port = port_on(rail);
    if (!port.ok()) return port.status();
    if (!next_rail_.has_value()) next_rail_ = options_.next_rail != nullptr ? options_.next_rail() : rail;
    tag_.hash = static_cast<uint32_t>(*next_rail_) << kTagBits | (head->tag & kTagMask);
    (*port)->set_tag(tag_);
    (*port)->set_load(next_load());
    // The last slices of a request may be empty, and then name an address beyond their buffer.
    const Result<bool> taken =
        bytes != head->bytes && bytes > 0 ? send_lent(**port, bytes) : send_slot(**port, bytes, in_lines);
    port_full_ = taken.ok() && !*taken;
    if (!taken.ok() || port_full_) return taken;
    rail = *std::exchange(next_rail_, std::nullopt);
    if (!is_later) ++context_.sent_in_turn;
    return true;
  }

  bool send_slot(SendPort& port, uint32_t bytes, bool in_lines) {
    const int rail = rails_[moved_ % kSlots];
    if (!in_lines && bytes > 0 && (is_on_device(rail) || pinned_is_registered_))
      return lend(port, slot(moved_, rail), bytes, nullptr);
    void* const room = port.acquire(bytes);
    if (room == nullptr) return false;
    if (in_lines) {
      MessageLines(link_, moved_ + 1).read(room, bytes);
    } else if (bytes > 0) {
      std::memcpy(room, slot(moved_, rail), bytes);
    }
    port.commit(bytes);
    return true;
  }

  Result<bool> send_lent(SendPort& port, uint32_t bytes) {
    // NOLINTNEXTLINE(performance-no-int-to-ptr)
    const auto* const data = reinterpret_cast<const void*>(load_acquire(word() + kSlots));
    NicBuffers::Held buffer = has_gpu_direct() ? context_.buffers.find(data, bytes) : nullptr;
    if (buffer == nullptr) return Status::usage("a kernel has sent from a buffer that is no longer registered");
    if (!std::exchange(has_lent_, true)) {
      THESEUS_INFO(kLogNet, "GPU %d sends to rank %d from a registered buffer", context_.device, connection_.peer);
    }
    return lend(port, data, bytes, std::move(buffer));
  }

  bool lend(SendPort& port, const void* data, uint32_t bytes, NicBuffers::Held buffer) {
    if (!port.post_reference(data, bytes)) return false;
    sent_[moved_ % kSlots] = {&port, port.posted(), std::move(buffer)};
    return true;
  }

  // The kernel has a slot back as soon as it is copied, or else when the NIC has delivered it.
  void return_slots() {
    const uint64_t before = returned_;
    for (; returned_ < moved_; ++returned_) {
      Sent& sent = sent_[returned_ % kSlots];
      if (sent.reader != nullptr && sent.reader->released() < sent.ticket) break;
      sent = {};
      publish_slot(returned_, rails_[returned_ % kSlots]);
    }
    if (returned_ != before) store_release(link_.taken, returned_);
  }

  std::vector<SendPort*> ports_;  // by rail; null: not used yet
  std::array<Sent, kSlots> sent_;
  uint64_t returned_ = 0;             // messages whose slots the kernel has back
  std::optional<int> next_rail_;      // that the message at hand will name
  uint64_t yielded_at_ = UINT64_MAX;  // the context's sent_in_turn then
  bool yields_ = false;
  bool port_full_ = false;
  bool has_lent_ = false;
  SignatureTag tag_;
};

// Messages of a peer to kernels.
class ProxyReceiver final : public ProxyEnd {
 public:
  ProxyReceiver(ProxyContext& context, const Connection& connection, ProxyOptions options, const DeviceRange* on_device,
                void* pinned)
      : ProxyEnd(context, connection, std::move(options), on_device, pinned) {}

  Status open() override {
    const Result<RecvPort*> port = context_.links.recv_port(connection_.peer, connection_.rail, connection_.channel);
    if (!port.ok()) return port.status();
    ports_.fill(*port);
    prepare_slots(connection_.rail);
    return {};
  }

  Result<bool> advance() override {
    for (const uint64_t end = load_acquire(link_.taken) + kSlots; posted_ < end && !ended_; ++posted_) {
      ports_[posted_ % kSlots]->post_buffer(slot(posted_, rails_[posted_ % kSlots]), link_.slot_bytes);
    }
    const uint64_t before = moved_;
    for (; !settled() && has_room(); ++moved_) {
      const Message* const message = port().peek();
      if (message == nullptr) break;
      const uint32_t hash = message->signature_hash;
      if (message->bytes > link_.slot_bytes) {
        return Status::internal("a message of " + std::to_string(message->bytes) + " bytes came for slots of " +
                                std::to_string(link_.slot_bytes));
      }
      hand_to_kernel({static_cast<uint32_t>(message->bytes), hash & kTagMask});
      port().release();
      THESEUS_TRY(follow(static_cast<int>(hash >> kTagBits)));
    }
    return moved_ != before;
  }

  void list_awaited(Awaited& awaited) override {
    if (!settled() && has_room()) awaited.expect(&port());
  }

  Status post_end_marker() override {
    device::TransferHead head = end_marker_head(connection_.peer);
    const Payload into = context_.links.payload_at(slot(moved_, rails_[moved_ % kSlots]), sizeof head);
    THESEUS_TRY(copy_payload(into, {reinterpret_cast<uint8_t*>(&head)}, sizeof head));
    hand_to_kernel({kEndMarkerBytes, 0});
    ended_ = true;
    return {};
  }

 private:
  bool has_room() const { return !ended_ && moved_ < posted_; }
  RecvPort& port() const { return *ports_[moved_ % kSlots]; }

  // In both protocols, since only the kernel knows which it uses.
  void hand_to_kernel(const MessageHead& head) const {
    const int rail = rails_[moved_ % kSlots];
    if (link_.line_count > 0) MessageLines(link_, moved_ + 1).write(head, slot(moved_, rail));
    publish_slot(moved_, rail);
    store_release(word(), device::posted_word(moved_ + 1, head.tag, head.bytes));
  }

  // The next message in this slot will come over `rail`.
  Status follow(int rail) {
    if (rail == rails_[moved_ % kSlots]) return {};
    if (options_.next_rail == nullptr) {
      return Status::internal("rank " + std::to_string(connection_.peer) +
                              " has moved a plan's message to another rail");
    }
    const Result<RecvPort*> port = context_.links.recv_port(connection_.peer, rail, connection_.channel);
    if (!port.ok()) return port.status();
    prepare_slots(rail);
    rails_[moved_ % kSlots] = rail;
    ports_[moved_ % kSlots] = *port;
    return {};
  }

  std::array<RecvPort*, kSlots> ports_{};  // as rails_
  uint64_t posted_ = 0;                    // messages whose slots the ports have
  bool ended_ = false;
};

}  // namespace

// Programs queue calls far ahead, so a load holds from its call's first message on.
void ProxyEnd::announce(uint64_t messages, float load) {
  if (std::exchange(announced_load_, load) != load) {
    const std::lock_guard lock(changes_mutex_);
    load_changes_.push_back({announced_.load(std::memory_order_relaxed), load});
    next_load_change_.store(load_changes_.front().message, std::memory_order_relaxed);
  }
  announced_.fetch_add(messages, std::memory_order_release);
}

float ProxyEnd::next_load() {
  while (moved_ >= next_load_change_.load(std::memory_order_relaxed)) {
    const std::lock_guard lock(changes_mutex_);
    load_ = load_changes_.front().load;
    load_changes_.pop_front();
    next_load_change_.store(load_changes_.empty() ? UINT64_MAX : load_changes_.front().message,
                            std::memory_order_relaxed);
  }
  return load_;
}

Result<std::unique_ptr<ProxyEnd>> ProxyEnd::make(ProxyContext& context, const Connection& connection,
                                                 ProxyOptions options, const DeviceRange* on_device) {
  const bool pins_slots = on_device == nullptr || options.next_rail != nullptr;
  const size_t bytes = slots_at(options) + (pins_slots ? size_t{kSlots} * options.slot_bytes : 0);
  const Result<void*> pinned = cuda::DeferredFreeList::of(context.driver, context.device).allocate_pinned(bytes);
  if (!pinned.ok()) return pinned.status();
  std::memset(*pinned, 0, slots_at(options));
  if (connection.outgoing) {
    return {std::make_unique<ProxySender>(context, connection, std::move(options), on_device, *pinned)};
  }
  return {std::make_unique<ProxyReceiver>(context, connection, std::move(options), on_device, *pinned)};
}

ProxyEnd::ProxyEnd(ProxyContext& context, const Connection& connection, ProxyOptions options,
                   const DeviceRange* on_device, void* pinned)
    : context_(context),
      connection_(connection),
      options_(std::move(options)),
      on_device_(on_device),
      pinned_(static_cast<uint8_t*>(pinned)) {
  link_.taken = reinterpret_cast<device::U64*>(pinned_);
  link_.posted = reinterpret_cast<device::U64*>(pinned_ + kPostedAt);
  link_.lines = options_.lines > 0 ? reinterpret_cast<device::U64*>(pinned_ + kLinesAt) : nullptr;
  link_.slots = slot(0, connection.rail);
  link_.slot_bytes = options_.slot_bytes;
  link_.slot_count = kSlots;
  link_.line_count = options_.lines;
  rails_.fill(connection.rail);
  for (uint64_t message = 0; message < kSlots; ++message) publish_slot(message, connection.rail);
}

ProxyEnd::~ProxyEnd() { cuda::DeferredFreeList::of(context_.driver, context_.device).add_pinned(pinned_); }

uint8_t* ProxyEnd::slot(uint64_t message, int rail) const {
  return (is_on_device(rail) ? on_device_->data() : pinned_ + slots_at(options_)) +
         message % kSlots * options_.slot_bytes;
}

// Without a registration, messages are copied.
void ProxyEnd::prepare_slots(int rail) {
  if (is_on_device(rail) || std::exchange(tried_registration_, true)) return;
  MemoryRange range{slot(0, rail), size_t{kSlots} * options_.slot_bytes};
  if (options_.next_rail == nullptr) range.rails = {context_.links.backend_rail(connection_.peer, rail)};
  pinned_is_registered_ = context_.links.register_memory(range).ok();
}

void ProxyEnd::publish_slot(uint64_t message, int rail) const {
  if (!moves_slots()) return;
  store_release(link_.posted + kSlots + message % kSlots, reinterpret_cast<uintptr_t>(slot(message, rail)));
}

}  // namespace theseus
