// Checks the buffers of calls. A kernel that follows a pointer into pageable memory brings the whole process down.
#pragma once

#include <cstdint>
#include <map>
#include <mutex>
#include <string>

#include "drivers/cuda/api.h"

namespace theseus {

class BufferCheck {
 public:
  explicit BufferCheck(cuda::Driver& driver) : driver_(driver) {}

  Status operator()(const char* name, const void* pointer) const {
    if (is_known(pointer)) return {};
    const Result<cuda::PointerInfo> info = driver_.pointer_info(pointer);
    if (!info.ok()) return info.status();
    if (info->kind == cuda::PointerKind::Unregistered) {
      return Status::argument(std::string(name) +
                              " is neither GPU memory nor pinned: THESEUS_DEVICE=host is for host memory");
    }
    // Freed memory stays known, so a wrong pointer can pass. On the emulator, whose addresses the host soon reuses, it
    // often would.
    if (info->kind == cuda::PointerKind::Device && !driver_.emulated()) remember(*info);
    return {};
  }

 private:
  bool is_known(const void* pointer) const {
    const auto address = reinterpret_cast<uintptr_t>(pointer);
    const std::lock_guard lock(mutex_);
    const auto next = starts_by_end_.upper_bound(address);
    return next != starts_by_end_.end() && next->second <= address;
  }

  void remember(const cuda::PointerInfo& info) const {
    constexpr size_t kMostAllocations = 4096;
    const auto start = reinterpret_cast<uintptr_t>(info.base);
    const std::lock_guard lock(mutex_);
    if (starts_by_end_.size() >= kMostAllocations) starts_by_end_.clear();
    starts_by_end_[start + info.bytes] = start;
  }

  cuda::Driver& driver_;
  mutable std::mutex mutex_;
  mutable std::map<uintptr_t, uintptr_t> starts_by_end_;
};

}  // namespace theseus
