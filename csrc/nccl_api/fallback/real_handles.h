// The handles that the real NCCL has made for callers, so that each library gets only its own handles back. There is
// one table per process. Windows are the real NCCL's own handles, since the caller's kernels dereference them.
#pragma once

#include <mutex>
#include <unordered_map>
#include <unordered_set>

#include "nccl_api/include/nccl.h"
#include "runtime/communicator.h"

namespace theseus::nccl_api {

class RealHandles {
 public:
  static RealHandles& all();

  // `of_collectives`: the same memory's window on real_comm_of_collectives(), if that is another communicator.
  void add_window(ncclWindow_t window, const Communicator* communicator, ncclWindow_t of_collectives);
  ncclWindow_t window_of_collectives(ncclWindow_t window);
  // The communicator whose NCCL communicator made the window; null if the real NCCL made no such window.
  const Communicator* owner(ncclWindow_t window);
  void remove_window(ncclWindow_t window);

  void add_device_communicator(const Communicator* communicator);
  // Returns whether there is one to destroy, and counts it as destroyed.
  bool take_device_communicator(const Communicator* communicator);

  void add_memory(void* memory);
  // Returns whether the real NCCL allocated it. If so, the caller must free it.
  bool take_memory(void* memory);

  // Drops the handles of a NCCL communicator that ends.
  void forget(const Communicator* communicator);

 private:
  struct Window {
    const Communicator* owner;
    ncclWindow_t of_collectives;
  };

  std::mutex mutex_;
  std::unordered_map<ncclWindow_t, Window> windows_;
  std::unordered_map<const Communicator*, int> device_communicators_;
  std::unordered_set<void*> memory_;
};

}  // namespace theseus::nccl_api
