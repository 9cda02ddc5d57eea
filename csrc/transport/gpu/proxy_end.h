// One end of a connection to a rank on another host, as this rank's kernels see it: a device::Link whose memory is
// pinned host memory of the rank. Kernels send and take messages there as they do in a block of a peer on the same
// host; the proxy's thread moves them between there and the ports of MultiRail. With RDMA the NIC reads and writes the
// slots itself, and with GPUDirect they lie in the GPU's memory.
//
// Each message names the rail of the next one in its slot. So a sender can leave its own rail without an agreement, and
// the receiver still knows where to offer a slot as soon as that is free. Such messages pass through host memory, as
// the other NICs may be far from the GPU.
//
// Announcements come from any thread, all else from the proxy's.
#pragma once

#include <array>
#include <atomic>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>

#include "base/result.h"
#include "drivers/cuda/api.h"
#include "kernels/kernel_abi.h"
#include "schedule/plan.h"
#include "transport/gpu/nic_buffers.h"
#include "transport/gpu/proxy_lines.h"

namespace theseus {

// Both ends must agree, except on what `next_rail` returns.
struct ProxyOptions {
  uint32_t slot_bytes = UINT32_MAX;
  uint32_t lines = 0;  // of an LL slot. With lines there is no GPUDirect, since the proxy has to read the messages
  std::function<int()> next_rail = nullptr;  // asked once for each message that is sent; null: the connection's own
};

// What the ends of a proxy have in common. It outlives them.
struct ProxyContext {
  cuda::Driver& driver;
  int device;
  MultiRail& links;
  NicBuffers buffers = {};
  uint64_t sent = 0;                          // messages of all ends
  uint64_t sent_in_turn = 0;                  // of them, those that had their own call's urgency
  std::function<void()> before_send = [] {};  // called when a kernel has posted the next one
};

class ProxyEnd {
 public:
  // Slots of the staging memory. Few, as the ring of a port lies behind them.
  static constexpr uint32_t kSlots = 4;

  // Not on the proxy's thread, since it calls the driver. `on_device`: slots that the rail's NIC has registered, or
  // null; they outlive the end.
  static Result<std::unique_ptr<ProxyEnd>> make(ProxyContext& context, const Connection& connection,
                                                ProxyOptions options, const DeviceRange* on_device);
  // Gives the memory back when no kernel of the device waits for others.
  virtual ~ProxyEnd();
  ProxyEnd(const ProxyEnd&) = delete;
  ProxyEnd& operator=(const ProxyEnd&) = delete;

  // --- From any thread.
  // For kernels. Valid as long as this object.
  const device::Link& link() const { return link_; }
  const Connection& connection() const { return connection_; }
  bool has_gpu_direct() const { return on_device_ != nullptr; }
  // Whether a message lies where the reference word of its slot says, which kernels then have to read.
  bool moves_slots() const { return has_gpu_direct() && options_.next_rail != nullptr; }
  // This many more messages will pass. Without an expected message, the peer's orderly close must not count as a
  // failure. `load`: SendPort::set_load() for them. From one thread at a time.
  void announce(uint64_t messages, float load = 1);
  // Of a sender: this many of the newest messages belong to calls whose urgency is not in force yet.
  void add_later(uint64_t messages) { later_.fetch_add(messages, std::memory_order_relaxed); }
  void remove_later(uint64_t messages) { later_.fetch_sub(messages, std::memory_order_relaxed); }

  // Before the first advance(): opens the port of its own rail.
  virtual Status open() = 0;
  // Whether all that were announced are with the port, or with the kernel.
  bool settled() const { return moved_ == announced_.load(std::memory_order_acquire); }
  // Moves what can move; whether anything did, or may in the next pass.
  virtual Result<bool> advance() = 0;
  // Of a sender: the messages that no longer wait for their turn on a rail.
  virtual uint64_t released() { return 0; }
  // Adds what the last advance() stopped for, unless that was the kernel.
  virtual void list_awaited(Awaited& awaited) = 0;
  // Of a receiver that awaits a message: posts the end marker (transport/gpu/end_marker.h) in its place.
  virtual Status post_end_marker() { return {}; }

 protected:
  ProxyEnd(ProxyContext& context, const Connection& connection, ProxyOptions options, const DeviceRange* on_device,
           void* pinned);

  // The slot of the message with this index, counted from 0, if it takes `rail`.
  uint8_t* slot(uint64_t message, int rail) const;
  bool is_on_device(int rail) const { return has_gpu_direct() && rail == connection_.rail; }
  // Registers the slots in host memory if `rail` needs them.
  void prepare_slots(int rail);
  void publish_slot(uint64_t message, int rail) const;
  device::U64* word() const { return link_.posted + moved_ % kSlots; }
  bool next_is_later() const { return moved_ + later_.load(std::memory_order_relaxed) >= announced_.load(); }
  // The load that was announced with the next message.
  float next_load();

  ProxyContext& context_;
  const Connection connection_;
  const ProxyOptions options_;
  const DeviceRange* const on_device_;
  device::Link link_{};
  std::array<int, kSlots> rails_{};  // of the next message in each slot
  bool pinned_is_registered_ = false;
  uint64_t moved_ = 0;  // messages

 private:
  struct LoadChange {
    uint64_t message;  // the first that has it
    float load;
  };

  uint8_t* const pinned_;
  bool tried_registration_ = false;
  std::atomic<uint64_t> announced_{0};
  std::atomic<uint64_t> later_{0};
  float load_ = 1;            // the proxy's thread's alone
  float announced_load_ = 1;  // the announcing thread's alone
  std::mutex changes_mutex_;
  std::deque<LoadChange> load_changes_;
  std::atomic<uint64_t> next_load_change_{UINT64_MAX};  // the message of the first; read without the lock
};

}  // namespace theseus
