// Which ranks share a host, and which NICs each of them uses: all that a schedule needs to know of a cluster.
#pragma once

#include <array>
#include <cstdint>
#include <span>
#include <string_view>
#include <vector>

namespace theseus {

// Names a physical NIC, the same in all processes of a job. It has 48 bits, so that an attribute can hold it.
using NicId = uint64_t;
inline constexpr NicId kNicIdMask = (NicId{1} << 48) - 1;

inline constexpr int kDefaultGpuBlocks = 24;
inline constexpr int kMaxGpuBlocks = 32;
// One thread hands all messages of a GPU to the network, and at 400 Gbit/s it has 10 us for one of this size.
// Hosts of more than four GPUs have room for half of it (CudaGeometry::fit).
inline constexpr uint32_t kGpuNetworkSlotBytes = 512 << 10;

// What holds for all GPUs of a communicator, so it is equal on all ranks.
struct GpuProfile {
  bool present = false;                // false: the buffers are host memory, and the other members mean nothing
  int sm = 0;                          // the lowest compute capability, major * 10 + minor; 0: emulated
  bool nvlink = true;                  // false: PCIe joins the GPUs of a host
  int max_blocks = kDefaultGpuBlocks;  // the most TBs that a rank's launch should use: 1 to kMaxGpuBlocks
  int block_limit = 0;                 // that the job has set, by maxCTAs or NCCL_MAX_CTAS; 0: none
  uint32_t nic_megabits = 0;           // of the slowest NIC that plans use; 0: unknown

  bool operator==(const GpuProfile&) const = default;
};

// Whether a GPU of this name sits on a board with NVLink to all its neighbours. Cards with bridges between pairs do
// not. The name tells it without NVML, and also where a process sees only its own GPU.
bool has_nvlink(std::string_view gpu_name, int sm);

// A direct link between two hosts.
struct Cable {
  std::array<int, 2> hosts = {};  // as in Topology::host_of_rank, the lower first
  std::array<NicId, 2> nics = {};
};

// Whether the cables lead from each of the hosts 0 to `hosts` - 1 to each other.
bool connects_all(std::span<const Cable> cables, int hosts);
// The rail by which transfers between its two hosts name a cable: its place among the cables between them.
int rail_of_cable(std::span<const Cable> cables, size_t cable);

// THESEUS_DETERMINISTIC=0, 1 and tree: the order in which reductions must add (fixed_order.h).
enum class FixedOrder : uint8_t { None, ByHost, Tree };

struct Topology {
  std::vector<int> host_of_rank;  // any numbers; equal numbers share a host
  int rails = 1;                  // NICs that every rank uses
  // [rank * all_rails() + rail]. Empty: the ranks of a host share its NICs, which are numbered host * rails + rail.
  std::vector<NicId> nics = {};
  // Rails after the first `rails`: NICs that a rank can reach, but that are nearer to other ranks of its host.
  int backup_rails = 0;
  FixedOrder fixed_order = FixedOrder::None;  // of all plans for these ranks
  GpuProfile gpu = {};
  // Not empty: these connect the hosts, and any other network is far slower. `nics` then tells nothing of paths.
  std::vector<Cable> cables = {};

  int all_rails() const { return rails + backup_rails; }
};

NicId nic_of(const Topology& topology, int rank, int rail);

// `ranks` ranks on one host.
Topology single_host(int ranks, int rails = 1);
// `hosts` hosts of `ranks_per_host` consecutive ranks each.
Topology uniform_hosts(int hosts, int ranks_per_host, int rails);

// Ranks by host: hosts in order of their first rank, ranks of a host in increasing order.
std::vector<std::vector<int>> ranks_by_host(const Topology& topology);

// The part of a topology that a policy may use.
struct TopologySummary {
  int ranks = 1;
  int hosts = 1;
  int ranks_per_host = 1;  // 0 where hosts have unequal numbers of ranks
  int rails = 1;
  int host_nics = 0;  // the fewest NICs that the ranks of a host have together; 0: `rails`
  GpuProfile gpu = {};
  bool cabled = false;
  int subtrees = 0;  // how many local_sums() FixedOrder::Tree has; 0: one for each host
};
TopologySummary summary_of(const Topology& topology);

}  // namespace theseus
