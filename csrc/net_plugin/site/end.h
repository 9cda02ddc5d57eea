// What both ends of a wrapped connection have: the own link, NCCL's regions, and the means to reach them.
#pragma once

#include <list>
#include <mutex>

#include "net_plugin/pinned_buffer.h"
#include "net_plugin/site/frame_lock.h"
#include "net_plugin/site/link.h"
#include "net_plugin/site/protocol.h"

namespace theseus::nccl_net::site {

class WrappedEnd : public End, public std::enable_shared_from_this<WrappedEnd> {
 public:
  // `nics`: from Plugin::nics_from().
  WrappedEnd(std::shared_ptr<Control> control, const Access& access, std::vector<Nic> nics);

  Status open() override;
  // After open(), until it is true.
  virtual Result<bool> establish() = 0;
  void close() override;
  Result<void*> register_memory(const Memory& memory) override;
  void deregister_memory(void* region) override;

 protected:
  // With the lock. It must not call the site's plugin. False if the frame is malformed.
  virtual bool take(uint32_t kind, WireReader& in) = 0;
  virtual std::unique_ptr<Link>& link_of_lane(size_t lane) = 0;
  // Whether an open request has a buffer in this region.
  virtual bool uses(const void* region) const = 0;

  std::unique_lock<FrameLock> enter() { return std::unique_lock(lock_); }
  // Also tells the other end.
  void fail(const Status& why);
  // Fails if the own link has an error that no other path can mend.
  void check_own_link();
  // For a wait that only the control session can end, so that the site's plugin would not tell of a dead peer.
  bool seems_deserted() const {
    return other_has_left_ || (!control_->answers() && control_->may_have_ended() && control_->is_unreachable());
  }
  NicId id_of(size_t path) const;

  // Whether only the own NIC may access this region.
  bool needs_loopback(const void* region) const;
  // While there are lanes.
  void advance_loopback();
  Loopback& loopback();
  bool reaches_memory() const;
  bool shares_keys() const;

  // Gives each of `paths` lanes its slots.
  bool pin(size_t paths);
  void unpin();
  // `turn` counts the lane's pieces.
  Buffer slot(size_t lane, uint64_t turn, size_t offset, size_t bytes);

  const Access access_;
  const std::vector<Nic> nics_;
  const uint64_t stall_ns_;     // after which a link that should move is suspected
  const uint64_t patience_ns_;  // after which a connection that cannot be healed fails
  Status failure_;
  bool other_has_left_ = false;  // and all its frames are taken
  std::unique_ptr<Link> own_;
  size_t slot_bytes_ = 0;  // 0: nothing is pinned

 private:
  void hear(const std::optional<Frame>& frame);
  void forget(const Memory& memory);
  void release(const Memory& memory);

  FrameLock lock_{[this](const std::optional<Frame>& frame) { hear(frame); }};
  std::list<Memory> regions_;
  const PinnedBuffer::Claim claim_;
  std::unique_ptr<PinnedBuffer> pinned_;
  std::array<Memory, kMaxPaths> lane_memory_;
  std::unique_ptr<Loopback> loopback_;
  bool loopback_works_ = false;
  uint64_t loopback_retry_ns_ = 0;
  uint64_t loopback_pause_ns_ = patience_ns_;  // it doubles, because each attempt may leave a link open
};

}  // namespace theseus::nccl_net::site
