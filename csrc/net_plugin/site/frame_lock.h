// The lock of a wrapped end. NCCL's threads hold it across calls of the site's plugin, which may take long. The watch
// thread serves the whole process, so it does not wait for the holder, but leaves its frames to it.
#pragma once

#include "net_plugin/control.h"

namespace theseus::nccl_net::site {

class FrameLock {
 public:
  // `take` gets the frames in order, and never while another thread holds the lock. It must not block.
  explicit FrameLock(Control::Listener take) : take_(std::move(take)) {}

  void lock() {
    holder_.lock();
    const std::lock_guard guard(mutex_);
    is_held_ = true;
  }
  void unlock() {
    const std::lock_guard held(holder_, std::adopt_lock);
    const std::lock_guard guard(mutex_);
    for (const std::optional<Frame>& frame : waiting_) take_(frame);
    waiting_.clear();
    is_held_ = false;
  }
  void deliver(const std::optional<Frame>& frame) {
    const std::lock_guard guard(mutex_);
    is_held_ ? waiting_.push_back(frame) : take_(frame);
  }

 private:
  const Control::Listener take_;
  std::mutex holder_;
  std::mutex mutex_;  // guards what follows
  bool is_held_ = false;
  std::vector<std::optional<Frame>> waiting_;
};

}  // namespace theseus::nccl_net::site
