#include "process_group/buffer_pool.h"

#include <sys/mman.h>

#include <map>
#include <mutex>
#include <set>

#include "base/os/per_process.h"
#include "transport/shm/shared_memory.h"

namespace theseus::pg {
namespace {

class BufferPool {
 public:
  void* take(size_t bytes) {
    const std::lock_guard lock(mutex_);
    if (returned_.contains(bytes)) recurring_.insert(bytes);
    if (const auto idle = idle_.extract(bytes)) {
      SharedMemory::set_inherited(idle.mapped(), true);
      return idle.mapped();
    }
    release_single_use();
    const Result<void*> memory = SharedMemory::allocate(bytes);
    return memory.ok() ? *memory : nullptr;
  }

  void give_back(void* memory, size_t bytes) {
    if (stamp_.inherited()) {
      (void)SharedMemory::free(memory).ok();  // a forked child's private copy
      return;
    }
    SharedMemory::set_inherited(memory, false);
    const std::lock_guard lock(mutex_);
    returned_.insert(bytes);
    idle_.emplace(bytes, memory);
  }

 private:
  // Such as the buckets of DDP's first step. Peers keep their mappings, so the pages are dropped explicitly.
  void release_single_use() {
    std::erase_if(idle_, [this](const auto& each) {
      const auto [bytes, memory] = each;
      if (recurring_.contains(bytes)) return false;
      madvise(memory, bytes, MADV_REMOVE);
      return SharedMemory::free(memory).ok();
    });
  }

  const ProcessStamp stamp_;
  std::mutex mutex_;
  std::multimap<size_t, void*> idle_;  // by size
  std::set<size_t> returned_;          // sizes
  std::set<size_t> recurring_;         // those that were asked for after they had been returned
};

}  // namespace

std::shared_ptr<void> pooled_buffer(size_t bytes) {
  BufferPool& pool = per_process([] { return new BufferPool; });
  void* const memory = pool.take(bytes);
  if (memory == nullptr) return nullptr;
  return {memory, [&pool, bytes](void* returned) { pool.give_back(returned, bytes); }};
}

}  // namespace theseus::pg
