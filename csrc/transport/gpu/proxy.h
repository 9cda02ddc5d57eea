// Connects a rank's kernels to ranks on other hosts. A thread moves messages between memory that kernels can
// reach (ProxyEnd) and the rank's MultiRail, which the proxy takes over. So kernels have what the host engine has:
// rails, failover, pacing, counters.
//
// Kernels cannot wake a thread, so it polls while announced messages are outstanding. Otherwise it sleeps until the
// next announcement. It backs off after two idle seconds, or at once beside an emulated GPU, which needs the
// processors.
#pragma once

#include <atomic>
#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <span>
#include <thread>
#include <vector>

#include "base/clock.h"
#include "base/result.h"
#include "drivers/cuda/api.h"
#include "schedule/plan.h"
#include "transport/gpu/proxy_end.h"
#include "transport/multirail/multirail.h"

namespace theseus {

// Messages that each micro-batch of a request moves over an end.
struct ProxyUse {
  ProxyEnd* end;
  uint64_t messages;
  float load = 1;  // see SendPort::set_load()
};

class Proxy {
 public:
  // `links` are open; `slot_bytes`: their longest message. `on_failure` is called once, on the proxy's thread, when a
  // connection is dead; afterwards nothing moves any more.
  Proxy(cuda::Driver& driver, int device, std::unique_ptr<MultiRail> links, uint32_t slot_bytes,
        std::function<void(const Status&)> on_failure);
  // No kernel uses an end any more.
  ~Proxy();
  Proxy(const Proxy&) = delete;
  Proxy& operator=(const Proxy&) = delete;

  // --- From one thread at a time. They wait for the proxy's, which the first starts, but not for a peer.
  // A new end of a connection, to be asked for once; it lives as long as the proxy.
  Result<ProxyEnd*> connect(const Connection& connection, ProxyOptions options = {});
  // Lets the ends with GPUDirect send from these bytes of the GPU's memory. Buffers must not share a page.
  Status register_buffer(const void* data, size_t bytes);
  void deregister_buffer(const void* data);

  // --- From any thread.
  // A request of so many micro-batches is about to run, behind those announced before. `urgency`: see MultiRail.
  void announce(std::span<const ProxyUse> uses, uint64_t micro_batches, const Urgency& urgency = {});
  // Of the slots in the GPU's memory.
  size_t device_bytes() const { return device_bytes_.load(std::memory_order_relaxed); }
  // Until what was announced is there, and what was sent is with the system's kernel. Else why not.
  Status flush(const Deadline& deadline);
  // Until what kernels have posted so far is with the system's kernel, or the deadline; waits for no kernel.
  void drain(const Deadline& deadline);

  // Whether messages wait for the kernel to take them. From any thread.
  bool backlogged() const { return backlogged_.load(std::memory_order_relaxed); }

  // For ranks that have left, from any thread: one that a message is stuck for, and the last one behind whose messages
  // an end marker (transport/gpu/end_marker.h) was posted. -1: none.
  void follow(std::shared_ptr<Departures> departures) { departures_ = std::move(departures); }
  int stuck_on() const { return stuck_on_.load(std::memory_order_acquire); }
  int marked() const { return marked_.load(std::memory_order_acquire); }

  // Nothing moves from here on, and the peers see the connections end. From any thread; does not wait.
  void abort();
  // The same; waits for the thread. Ends stay.
  void stop();

 private:
  struct Task {
    const std::function<Status()>& run;
    std::optional<Status> outcome = std::nullopt;
  };
  // From the message with this number on, counted over all that are sent.
  struct UrgencyChange {
    uint64_t message;
    Urgency urgency;
    std::vector<ProxyUse> sends = {};  // of the calls up to the next change
  };
  void work();
  Status on_thread(const std::function<Status()>& run);
  void run_task(std::unique_lock<std::mutex>& lock);
  Status check_gpu_direct(int rail, bool outgoing) const;
  Result<DeviceRange::Gpu> gpu();
  Result<const DeviceRange*> make_device_slots(const Connection& connection, uint32_t slot_bytes);
  void follow_urgency();
  // Until nothing is left to move (true), or there is something else to do.
  Result<bool> pump();
  Result<bool> advance_ends();
  Status handle_departures();
  bool settled() const;

  std::unique_ptr<MultiRail> links_;
  ProxyContext context_;
  const uint32_t slot_bytes_;
  cuda::Stream copy_stream_ = nullptr;  // made with the first DeviceRange
  std::vector<std::unique_ptr<DeviceRange>> device_slots_;
  std::atomic<size_t> device_bytes_{0};
  const std::function<void(const Status&)> on_failure_;
  std::atomic<bool> interrupted_{false};         // the thread has something else to do than to move messages
  std::vector<std::unique_ptr<ProxyEnd>> ends_;  // the thread's alone, while there is one
  std::shared_ptr<Departures> departures_;       // null: no rank ever leaves; set before the first connect()
  uint64_t present_key_ = Urgency().key;         // of the ports' urgency; the thread's alone
  std::atomic<bool> backlogged_{false};
  std::atomic<int> stuck_on_{-1};
  std::atomic<int> marked_{-1};
  std::atomic<uint64_t> quiet_passes_{0};  // over all ends, after which nothing was left to hand over

  std::mutex mutex_;  // guards what follows
  std::condition_variable changed_;
  Task* task_ = nullptr;
  uint64_t announced_sends_ = 0;
  Urgency last_urgency_;
  std::deque<UrgencyChange> urgencies_;
  std::atomic<uint64_t> next_change_{UINT64_MAX};  // the message of the first; read without the lock
  bool busy_ = false;                              // there may be something to move
  bool stopping_ = false;
  Status status_;  // why nothing moves any more
  std::thread thread_;
};

}  // namespace theseus
