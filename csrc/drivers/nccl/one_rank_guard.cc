#include "drivers/nccl/one_rank_guard.h"

#include <algorithm>
#include <atomic>
#include <string>

#include "base/notice.h"
#include "drivers/nccl/launcher_rank.h"

namespace theseus::nccl {
namespace {

constexpr int kFirstThatDropsElements = 21900;
constexpr int kFirstThatKeepsElements = 22907;
// The kernel has one thread block for so many bytes, up to a limit, and pads each one's share to whole packs.
constexpr size_t kBytesPerBlock = size_t{16} << 10;
constexpr size_t kMostBlocks = 32;
constexpr size_t kPackBytes = 16;

bool has_one_rank_fault(int version) { return version >= kFirstThatDropsElements && version < kFirstThatKeepsElements; }

void tell_of_one_rank_once(int version, const std::string& remedy) {
  static std::atomic<bool> told{false};
  if (told.exchange(true) || !is_first_rank_of_launcher()) return;
  tell_user("NCCL " + version_text(version) + " can leave out the last elements of an Avg or PreMulSum on one rank" +
            remedy);
}

bool drops_elements(int version, const Call& call) {
  if (!has_one_rank_fault(version)) return false;
  const bool is_reduction = call.collective == Collective::AllReduce || call.collective == Collective::Reduce ||
                            call.collective == Collective::ReduceScatter;
  if (!is_reduction || call.op < static_cast<int>(RedOp::Avg)) return false;  // handles of PreMulSum are above Avg
  const size_t element = size_of(call.type);
  const size_t blocks = std::min((call.count * element + kBytesPerBlock - 1) / kBytesPerBlock, kMostBlocks);
  return blocks > 1 && call.count % blocks != 0 && call.count / blocks * element % kPackBytes == 0;
}

}  // namespace

Status run_on_one_rank(const Library& library, void* comm, const Call& call) {
  if (!drops_elements(library.version(), call)) return run(library, comm, call);
  tell_of_one_rank_once(library.version(), ", so Theseus splits such calls");
  // The first part divides evenly among its thread blocks, and the second has only one.
  const size_t bytes = call.count * size_of(call.type) / kBytesPerBlock * kBytesPerBlock;
  Call part = call;
  part.count = bytes / size_of(call.type);
  THESEUS_TRY(run(library, comm, part));  // never InProgress: NCCL launches it at once, even inside a group
  part.send = static_cast<const char*>(call.send) + bytes;
  part.recv = static_cast<char*>(call.recv) + bytes;
  part.count = call.count - part.count;
  return run(library, comm, part);
}

void warn_of_one_rank_fault(int version) {
  if (!has_one_rank_fault(version)) return;
  tell_of_one_rank_once(version,
                        ", and a plugin cannot prevent that. If this job averages in a group of one rank, use NCCL "
                        "2.29.7 or newer, or `theseus run` without --watch and --net-plugin");
}

}  // namespace theseus::nccl
