// What both ends of a wrapped connection have: the own link, NCCL's regions, and the means to reach them.
#pragma once

#include <list>
#include <mutex>

#include "net_plugin/pinned_buffer.h"
#include "net_plugin/site/frame_lock.h"
#include "net_plugin/site/link.h"
#include "net_plugin/site/protocol.h"

namespace theseus::nccl_net::site {

class WrappedEnd : public End, public Lingering, public std::enable_shared_from_this<WrappedEnd> {
 public:
  // `nics`: from Plugin::nics_from().
  WrappedEnd(std::shared_ptr<Control> control, const Access& access, std::vector<Nic> nics);

  Status open() override;
  // After open(), until it is true.
  virtual Result<bool> establish() = 0;
  void close() override;
  Result<void*> register_memory(const Memory& memory) override;
  void deregister_memory(void* region) override;
  bool settle(bool cancels) override;
  void* context() const override { return access_.context; }

 protected:
  // With the lock. It must not call the site's plugin. False if the frame is malformed.
  virtual bool take(uint32_t kind, WireReader& in) = 0;
  // With the lock, after close(): completes the lanes' requests, and closes those that have none left, or all. Returns
  // whether some are still open, and calls unpin() once none of them needs its slots.
  virtual bool drain_lanes(bool cancels) = 0;
  // Whether an open request has a buffer in this region.
  virtual bool uses(const void* region) const = 0;

  std::unique_lock<FrameLock> enter() { return std::unique_lock(lock_); }
  // Also tells the other end.
  void fail(const Status& why);
  void check_own_link() { own_->status().ok() ? void() : fail(own_->status()); }
  // For a wait that only the control session can end, so that the site's plugin would not tell of a dead peer.
  bool seems_deserted() const {
    return other_has_closed_ || (!control_->answers() && control_->may_have_ended() && control_->is_unreachable());
  }
  NicId id_of(size_t path) const;

  // Whether only the own NIC may access this region.
  bool needs_loopback(const void* region) const;
  // While there are lanes.
  void advance_loopback();
  Loopback& loopback();
  bool reaches_memory() const;

  // Gives each of `paths` lanes its slots.
  bool pin(size_t paths);
  void unpin();
  // `turn` counts the lane's pieces.
  Buffer slot(size_t lane, uint64_t turn, size_t offset, size_t bytes);

  const Access access_;
  const std::vector<Nic> nics_;
  const uint64_t stall_ns_;  // after which a lane that should move is suspected
  Status failure_;
  bool other_has_closed_ = false;  // and has announced all its pieces
  bool other_has_left_ = false;    // it no longer lingers either
  std::unique_ptr<Link> own_;
  size_t slot_bytes_ = 0;  // 0: nothing is pinned

 private:
  void hear(const std::optional<Frame>& frame);
  void forget(const Memory& memory);
  void release(const Memory& memory);
  void finish_copies();

  FrameLock lock_{[this](const std::optional<Frame>& frame) { hear(frame); }};
  std::list<Memory> regions_;
  std::optional<ConnectionOfNccl> counted_{std::in_place};  // these two until close()
  std::optional<PinnedBuffer::Claim> claim_{std::in_place};
  std::unique_ptr<PinnedBuffer> pinned_;
  std::array<Memory, kMaxPaths> lane_memory_;
  std::unique_ptr<Loopback> loopback_;
  bool loopback_works_ = false;
  bool loopback_is_useless_ = false;  // it stays open, since it may have a request
  std::optional<BlockedPath> blocked_loopback_;
};

}  // namespace theseus::nccl_net::site
