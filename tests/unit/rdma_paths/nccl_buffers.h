// The buffers that NCCL gives the plugin, and the GPU that reads them.
//
// They have addresses but no memory, so a message costs the same at any size, and the processor cannot touch one. A
// write from a buffer carries a label for its message and its offset there, also through pinned memory.
//
// The GPU assumes the worst. No NIC's write is certain to be visible before that NIC has read from the GPU or has
// destroyed a queue pair, or 90 ms have passed. A far NIC's bytes would appear in any order, so it must never
// access a GPU.
#pragma once

#include <deque>
#include <map>
#include <vector>

#include "unit/rdma_paths/fabric.h"

namespace theseus::simulated {

struct NcclBuffer {
  static constexpr uint32_t kBytes = 16 << 20;
  struct Written {
    uint32_t begin, end;
    const Nic* nic;
    uint64_t drains;  // of the NIC at that time
    uint64_t at_ns;
  };

  void* data() const { return reinterpret_cast<void*>(address); }  // NOLINT(performance-no-int-to-ptr)

  uint64_t address = 0;
  const Nic* own = nullptr;  // as NCCL has chosen it
  bool on_gpu = false;
  bool ll128 = false;
  uint64_t label = 0;  // of its message; 0: it has no request
  uint32_t bytes = 0;  // of that message
  std::vector<Written> written = {};
};

class NcclBuffers final : public Dma {
 public:
  // Its address follows that of the last.
  NcclBuffer& add(const Nic& own, bool on_gpu, bool ll128);
  // When its receive, and any flush, is done.
  static void check_received(const NcclBuffer& buffer);

  Cargo read(const Nic& nic, const WorkRequest& request) override;
  void write(const Nic& nic, const WorkRequest& request, const Cargo& cargo) override;
  void fetch(const WorkRequest& /*request*/) override {}
  void deregistered(uint64_t address, size_t bytes) override;

  uint64_t detoured_bytes = 0;  // that have touched another NIC, or pinned memory
  uint64_t repeated_bytes = 0;

 private:
  struct Pinned {
    uint64_t label;
    uint32_t offset, bytes;
  };

  NcclBuffer* access(const Nic& nic, uint64_t address, uint32_t bytes);

  std::deque<NcclBuffer> buffers_;
  std::map<uint64_t, Pinned> pinned_;  // by address
};

}  // namespace theseus::simulated
