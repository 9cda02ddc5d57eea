#include "net_plugin/site/end.h"

#include <fcntl.h>
#include <unistd.h>

#include "base/env.h"
#include "base/hash.h"
#include "net_plugin/rdma/memory.h"
#include "net_plugin/unserved.h"

namespace theseus::nccl_net::site {
namespace {

constexpr double kStallTimeouts = 0.2;  // of the heartbeat
constexpr size_t kLargestSlot = 256 << 10;

}  // namespace

WrappedEnd::WrappedEnd(std::shared_ptr<Control> control, const Access& access, std::vector<Nic> nics)
    : End(std::move(control)),
      access_(access),
      nics_(std::move(nics)),
      stall_ns_(static_cast<uint64_t>(1e9 * kStallTimeouts * settings::heartbeat_timeout())) {}

Status WrappedEnd::open() {
  control_->listen([weak = weak_from_this()](const std::optional<Frame>& frame) {
    if (const auto self = weak.lock()) self->lock_.deliver(frame);
  });
  return {};
}

void WrappedEnd::hear(const std::optional<Frame>& frame) {
  other_has_left_ = !frame.has_value();
  other_has_closed_ |= !frame.has_value() || frame->type == kClosed;
  if (!frame.has_value() || frame->type == kClosed) return;
  WireReader in(frame->payload);
  if (frame->type == kFailure) {
    if (failure_.ok()) failure_ = failure(Status::remote("at the other end, " + frame->payload));
  } else if (!take(frame->type, in) || !in.ok()) {
    fail(malformed());
  }
}

void WrappedEnd::close() {
  {
    const auto lock = enter();
    failure_ = Status::usage("the connection is closed");
    finish_copies();
    own_.reset();
    for (const Memory& memory : regions_) release(memory);
    regions_.clear();
    claim_.reset();
    control_->send(kClosed, {});
  }
  linger(weak_from_this().lock());  // a destructor calls this, and shared_from_this() may throw
  counted_.reset();
  settle_lingering();
}

bool WrappedEnd::settle(bool cancels) {
  const auto lock = enter();
  if (loopback_ != nullptr) loopback_->advance();
  if (loopback_ != nullptr && (cancels || loopback_->ready() || (!loopback_->status().ok() && loopback_->idle()))) {
    loopback_.reset();
  }
  if (loopback_ != nullptr && !blocked_loopback_.has_value()) blocked_loopback_.emplace(id_of(0), id_of(0));
  if (drain_lanes(cancels) || loopback_ != nullptr) return false;
  blocked_loopback_.reset();
  control_->close();
  return true;
}

// Before NCCL takes back a buffer of an open request, as in an abort. Both ends of a copy are here, so only a dead card
// keeps it from ending. It is then cancelled, like NCCL's own requests on that card.
void WrappedEnd::finish_copies() {
  const uint64_t end_ns = now_ns() + stall_ns_;
  while (loopback_ != nullptr && loopback_->busy()) {
    loopback_->advance();
    if (!loopback_->status().ok() || now_ns() > end_ns) loopback_.reset();
  }
}

void WrappedEnd::fail(const Status& why) {
  if (!failure_.ok()) return;
  failure_ = failure(why);
  control_->send(kFailure, why.message());
}

NicId WrappedEnd::id_of(size_t path) const {
  const Nic& nic = nics_[path];
  const std::string name = control_->both()[static_cast<size_t>(control_->rank())].host + "/" + nic.name + "/" +
                           std::to_string(nic.parts[0]);
  return hash_bytes(name.data(), name.size());
}

Result<void*> WrappedEnd::register_memory(const Memory& memory) {
  const auto lock = enter();
  Memory kept = memory;
  // NCCL closes its descriptor, and later links need one.
  if (memory.dmabuf >= 0) kept.dmabuf = fcntl(memory.dmabuf, F_DUPFD_CLOEXEC, 0);
  if (memory.dmabuf >= 0 && kept.dmabuf < 0) return Status::from_errno("cannot keep a dma-buf (see ulimit -n)", errno);
  Memory& region = regions_.emplace_back(kept);
  Status added = own_ != nullptr && own_->ready() ? own_->add(&region) : Status();
  if (added.ok()) return &region;
  release(region);
  regions_.pop_back();
  return added;
}

void WrappedEnd::deregister_memory(void* region) {
  if (region == nullptr) return;
  const auto lock = enter();
  if (uses(region)) {
    fail(Status::usage("the buffer of an open request was deregistered"));
    finish_copies();
  }
  release(*static_cast<Memory*>(region));
  regions_.remove_if([region](const Memory& each) { return &each == region; });
}

void WrappedEnd::forget(const Memory& memory) {
  if (own_ != nullptr) own_->forget(&memory);
  if (loopback_ == nullptr) return;
  loopback_->in().forget(&memory);
  loopback_->out().forget(&memory);
}

void WrappedEnd::release(const Memory& memory) {
  forget(memory);
  if (memory.dmabuf >= 0) ::close(memory.dmabuf);
}

bool WrappedEnd::needs_loopback(const void* region) const {
  if (region == nullptr) return false;
  return static_cast<const Memory*>(region)->on_gpu ||
         (control_->rank() == kReceiver && nics_[0].uses_rdma && may_use_ll128_over_c2c());
}

bool WrappedEnd::reaches_memory() const {
  return loopback_works_ ||
         std::ranges::none_of(regions_, [this](const Memory& each) { return needs_loopback(&each); });
}

Loopback& WrappedEnd::loopback() {
  if (loopback_ == nullptr) loopback_ = std::make_unique<Loopback>(access_, nics_[0]);
  return *loopback_;
}

void WrappedEnd::advance_loopback() {
  if (loopback_is_useless_ && !loopback_->busy()) return;
  if (loopback_ == nullptr && (reaches_memory() || BlockedPath::exists(id_of(0), id_of(0)))) return;
  loopback().advance();
  Status status = loopback_->status();
  if (loopback_->ready() && !std::exchange(loopback_works_, true)) {
    Link& link = control_->rank() == kSender ? loopback_->out() : loopback_->in();
    for (const Memory& memory : regions_) {
      if (status.ok() && needs_loopback(&memory)) status = link.add(&memory);
    }
  }
  if (status.ok()) return;
  const std::string line =
      "no detour reaches the GPU, because " + nics_[0].name + " cannot send to itself: " + status.message();
  if (loopback_->busy() || (loopback_works_ && !loopback_->status().ok())) return fail({status.code(), line});
  warn_process_once(line);
  loopback_works_ = false;
  loopback_is_useless_ = true;
}

bool WrappedEnd::pin(size_t paths) {
  if (pinned_ != nullptr) return true;
  Result<std::unique_ptr<PinnedBuffer>> made = PinnedBuffer::make();
  if (!made.ok()) {
    warn_process_once("a connection gets no detour: " + made.status().message());
    return false;
  }
  pinned_ = std::move(*made);
  // A power of two keeps the lanes on different pages, so that a plugin's cache gives them different keys.
  slot_bytes_ = std::min(std::bit_floor(pinned_->size() / paths / kLaneSlots), kLargestSlot);
  for (size_t lane = 0; lane < paths; ++lane) {
    lane_memory_[lane] = {pinned_->data() + lane * kLaneSlots * slot_bytes_, kLaneSlots * slot_bytes_};
  }
  return true;
}

void WrappedEnd::unpin() {
  for (const Memory& memory : lane_memory_) forget(memory);
  pinned_.reset();
  slot_bytes_ = 0;
}

Buffer WrappedEnd::slot(size_t lane, uint64_t turn, size_t offset, size_t bytes) {
  Memory& memory = lane_memory_[lane];
  return {static_cast<uint8_t*>(memory.data) + turn % kLaneSlots * slot_bytes_ + offset, bytes, 0, &memory};
}

}  // namespace theseus::nccl_net::site
