// Tells the net plugin the coflow of the call that a communicator of the real NCCL is running.
//
// A program queues calls far ahead of the GPU, and NCCL tells a net plugin nothing about the call that a message
// belongs to. But a communicator's kernels run one at a time. So the NCCL engine queues a write of one byte, the
// call's coflow, ahead of each call on its stream, and the plugin reads that byte when it sends. A CUDA graph replays
// the write with the call.
//
// NCCL hands a plugin one number of the communicator's creator, ncclConfig_t::trafficClass. That names the byte.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <span>

#include "base/ids.h"
#include "ranks/priority/coflow.h"

namespace theseus {

// Thread-safe.
class RunningCall {
 public:
  // The trafficClass that names the byte of this communicator. It is equal on all ranks with the same `own_class`,
  // because under PXN another rank's process sends. NCCL's verbs transport reads only its low byte, `own_class`.
  static int name_for(const CommId& communicator, uint8_t own_class);
  // Null for an ordinary traffic class, or if the process has thousands of communicators.
  static std::shared_ptr<RunningCall> named(int traffic_class);
  // The bytes of all communicators, in whole pages, for the GPU to write. They are never freed.
  static std::span<uint8_t> memory();
  // It keeps the order of micro-batches and of the layers of data-parallel traffic, up to 126 of each.
  static uint8_t code_of(const CoflowTag& tag);
  static CoflowTag tag_of(uint8_t code);

  explicit RunningCall(uint8_t* byte) : byte_(byte) {}
  uint8_t* byte() const { return byte_; }
  uint8_t code() const { return std::atomic_ref(*byte_).load(std::memory_order_relaxed); }

  // Notes that a call with this code is about to be queued, or `captured` into a graph, and returns whether a write
  // has to precede it. A graph may be launched between any two calls, so from a capture on, every call needs one.
  bool needs_write(uint8_t code, bool captured) {
    if (captured) captured_ = true;
    return queued_.exchange(code) != code || captured_;
  }

 private:
  uint8_t* const byte_;
  std::atomic<uint8_t> queued_{0};
  std::atomic<bool> captured_{false};
};

// The urgency of what one connection of the net plugin sends: by the job's level and the running call's coflow.
class ConnectionPriority {
 public:
  // `traffic_class`: the communicator's, as NCCL passes it; negative: none.
  explicit ConnectionPriority(int traffic_class);

  // To be called before a message is sent. True if urgency() has changed. Without priorities it costs one load.
  bool update() { return (priorities_in_use() || urgency_.mark.own_class != own_class_) && follow(); }
  const Urgency& urgency() const { return urgency_; }

 private:
  bool follow();

  const std::shared_ptr<RunningCall> call_;
  const uint8_t own_class_;
  Ranking ranking_;
  int code_ = -1;  // this and the next as urgency_ has them
  int32_t iteration_ = 0;
  Urgency urgency_;
};

}  // namespace theseus
