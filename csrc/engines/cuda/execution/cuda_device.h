// A communicator's state on its GPU that is independent of plans: links to peers, counters, the abort word by which the
// host stops kernels, and the fault word by which kernels report errors.
//
// A link lives as long as the communicator, like a port on the host, so its counters survive every migration.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <tuple>
#include <vector>

#include "base/result.h"
#include "drivers/cuda/api.h"
#include "drivers/cuda/deferred_free.h"
#include "engines/cuda/execution/cuda_geometry.h"
#include "engines/cuda/execution/device_memory.h"
#include "engines/cuda/execution/residency.h"
#include "kernels/kernel_abi.h"
#include "schedule/plan.h"
#include "transport/gpu/ipc_blocks.h"
#include "transport/gpu/proxy.h"

namespace theseus {

// TBs of the largest grid that a communicator may launch.
inline constexpr uint32_t kMaxCudaBlocks = 1024;

class CudaDevice {
 public:
  // `links`: null with one rank. `sharers`: ranks of this communicator on this very GPU.
  static Result<std::unique_ptr<CudaDevice>> open(cuda::Driver& driver, int ordinal, const CudaGeometry& geometry,
                                                  std::unique_ptr<P2pLinks> links, const DeviceSharers& sharers);
  // No kernel of this communicator may be running.
  ~CudaDevice();
  CudaDevice(const CudaDevice&) = delete;
  CudaDevice& operator=(const CudaDevice&) = delete;

  cuda::Driver& driver() const { return driver_; }
  int ordinal() const { return info_.ordinal; }
  const cuda::DeviceInfo& info() const { return info_; }
  const CudaGeometry& geometry() const { return geometry_; }
  // Ranks of this communicator on this GPU, this one included.
  int sharers() const { return sharers_; }
  // This rank among all that launch kernels on this GPU.
  Residency::Member& residency() { return *residency_; }
  const Residency::Member& residency() const { return *residency_; }
  // Whether plans get kernels of their own (THESEUS_KERNELS).
  bool generates() const { return generates_; }

  // Makes the links of region 0 (cuda_geometry.h) to all peers of this host, and again those that disconnect() has
  // ended. Links keep their addresses, so graphs stay valid. Both are collective, and for more than one rank.
  Status connect(const P2pLinks::Exchange& exchange);
  // Frees the regions. No kernel may be running. InvalidUsage on all ranks, with
  // nothing changed, if a rank has sent a message that its peer has not received.
  Status disconnect(const P2pLinks::Exchange& exchange);
  // Before an orderly end, once no kernel runs any more: see P2pLinks::leave().
  void leave() {
    if (links_ != nullptr) links_->leave();
  }
  // What kernels reach a peer through, for displays; null for one on another host. From any thread.
  const char* transport_to(int peer) const;
  // Whether kernels reach the GPU memory of all other ranks of this host. For more than one rank.
  bool reaches_local_peers() const;

  // Peers on other hosts are reached through `proxy`, from here on. `transfer_rails` gives ProxyOptions::next_rail.
  using TransferRails = std::function<std::function<int()>(const Connection&)>;
  void use_proxy(std::unique_ptr<Proxy> proxy, TransferRails transfer_rails) {
    proxy_ = std::move(proxy);
    transfer_rails_ = std::move(transfer_rails);
  }
  Proxy* proxy() const { return proxy_.get(); }  // null: all ranks are on one host
  bool is_far(int peer) const { return proxy_ != nullptr && !links_->is_local(peer); }

  // This rank's end of a connection. The first request sets `fresh`; for a ready channel it calls no driver.
  Result<device::Link*> link(const Connection& connection, bool& fresh);
  // The same end where the peer is on another host, else null. After link().
  ProxyEnd* proxy_end(const Connection& connection) const;
  // All ends so far, in the order in which they were made. From any thread.
  struct End {
    int peer;
    device::Link link;  // as created; its counters are on the GPU
  };
  std::vector<End> ends() const;
  // Of the launches that follow. A graph keeps that of its capture.
  void set_urgency(const Urgency& urgency) { urgency_ = urgency; }
  // Call before each launch on `stream` that moves messages over proxied ends. A graph repeats the call when it runs.
  Status announce(std::span<const ProxyUse> uses, uint64_t micro_batches, cuda::Stream stream);

  using Lifetime = DevicePool::Lifetime;
  Result<DeviceMemory> allocate(size_t bytes, Lifetime lifetime = Lifetime::Cached) {
    return pool_.allocate(bytes, lifetime);
  }
  DevicePool& pool() { return pool_; }
  size_t link_bytes() const { return links_ == nullptr ? 0 : links_->device_bytes(); }
  // Memory with `bytes` of `data` in it.
  Result<DeviceMemory> upload(const void* data, size_t bytes, Lifetime lifetime = Lifetime::Cached);
  // Zero-filled memory that lasts as long as the communicator.
  Result<DeviceMemory> zeroed(size_t bytes);
  // A synchronous copy outside any request.
  Status copy_now(void* to, const void* from, size_t bytes);

  device::Progress* progress() const { return static_cast<device::Progress*>(progress_.get()); }
  const device::U32* abort_word() const { return &control_->waits.word; }
  device::WaitReports& wait_reports() const { return control_->waits; }
  device::U64* fault_word() const { return &control_->fault; }
  cuda::Stream stream() const { return stream_; }  // of this communicator's own work

  // Makes running kernels return, and later ones return at once. From any thread.
  void abort() {
    __atomic_store_n(&control_->waits.word, device::kAborted, __ATOMIC_RELEASE);
    if (proxy_ != nullptr) proxy_->abort();
  }
  // The last fault that a kernel reported; 0: none.
  uint64_t fault() const { return __atomic_load_n(&control_->fault, __ATOMIC_ACQUIRE); }

 private:
  struct alignas(64) Control {  // pinned host memory
    device::U64 fault;
    device::WaitReports waits;
  };
  using Connector = std::tuple<bool, int, int, int>;  // outgoing, peer, rail, channel
  // The links of one region, by channel the incoming and the outgoing one.
  struct RegionLinks {
    device::Link* on_gpu = nullptr;
    std::vector<device::Link> as_made;  // empty: not connected
  };

  CudaDevice(cuda::Driver& driver, const cuda::DeviceInfo& info, const CudaGeometry& geometry,
             const DeviceSharers& sharers)
      : driver_(driver),
        info_(info),
        geometry_(geometry),
        sharers_(sharers.ranks),
        retired_(cuda::DeferredFreeList::of(driver, info.ordinal)),
        pool_(retired_),
        residency_(Residency::of(driver, info.ordinal).join(sharers)) {}
  Status prepare();
  Connector connector_of(const Connection& connection) const;
  Result<device::Link*> reserve_links(size_t count);
  Result<const RegionLinks*> connect_region(int peer, int region);
  Result<device::Link*> near_link(const Connection& connection);
  Result<device::Link*> far_link(const Connection& connection);
  Result<int64_t> unreceived_messages();

  cuda::Driver& driver_;
  cuda::DeviceInfo info_;
  CudaGeometry geometry_;
  int sharers_;
  cuda::DeferredFreeList& retired_;
  DevicePool pool_;
  std::unique_ptr<Residency::Member> residency_;
  bool generates_ = false;
  std::unique_ptr<P2pLinks> links_;
  std::unique_ptr<Proxy> proxy_;
  TransferRails transfer_rails_;
  Urgency urgency_;
  cuda::Stream stream_ = nullptr;
  Control* control_ = nullptr;
  DeviceMemory finished_;
  DeviceMemory progress_;
  std::vector<DeviceMemory> tables_;                    // of links, kLinksPerTable each
  size_t links_used_ = 0;                               // of the last table
  std::map<std::pair<int, int>, RegionLinks> regions_;  // by peer and region
  std::map<Connector, device::Link*> known_;
  std::map<Connector, ProxyEnd*> far_;
  mutable std::mutex ends_mutex_;
  std::vector<End> ends_;
  struct Announcement {
    Proxy* proxy;
    std::vector<ProxyUse> uses;
    uint64_t micro_batches;
    Urgency urgency;
  };
  std::deque<Announcement> announcements_;  // in graphs
};

}  // namespace theseus
