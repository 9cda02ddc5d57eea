#include "engines/host/execution/copy_choice.h"

#include <algorithm>
#include <bit>
#include <utility>

namespace theseus {
namespace {

// A period is this many times as long as the trials of one way.
constexpr size_t kPeriodInTrials = 128;
// Fetching wins while the cores are far apart, and takes twice as long as the other ways once they are not.
constexpr size_t kFetchPeriodInTrials = 32;
constexpr size_t kSizeClasses = kCopyKinds / 2;
// Smaller outputs are read again from the caches, which no timing of the request would show.
constexpr size_t kSmallestStreamedBlock = 4 << 20;

// Classes are a factor of four wide, and one begins at kSmallestStreamedBlock.
size_t block_class_of(size_t block_bytes) {
  const auto doublings = static_cast<size_t>(std::bit_width(block_bytes / CopyChoice::kSmallestBlock)) - 1;
  return std::min(doublings / 2, kSizeClasses - 1);
}

// The first quarter of them is not timed, since another way has left the slots cold. Of the rest, the median counts.
size_t trials_of_a_way(size_t block_class) { return block_class < 3 ? 16 : 4; }

uint64_t take_median(std::vector<uint64_t>& values) {
  std::ranges::sort(values);
  const uint64_t median = values.empty() ? UINT64_MAX : values[values.size() / 2];
  values.clear();
  return median;
}

}  // namespace

CopyChoice::Pick CopyChoice::next(Collective collective, size_t block_bytes, bool may_fetch) {
  const size_t block_class = block_class_of(block_bytes);
  const size_t index = 2 * block_class + (collective == Collective::AllToAll ? 1 : 0);
  const size_t first = may_fetch ? 0 : 1;
  const size_t end = block_bytes >= kSmallestStreamedBlock ? kCopyWays : kCopyWays - 1;
  if (end - first == 1) return {CopyWay::Slots, false};
  Kind& kind = kinds_[index];
  const size_t request = kind.requests;
  const size_t each = trials_of_a_way(block_class);
  const size_t period = (kind.best == CopyWay::Fetch ? kFetchPeriodInTrials : kPeriodInTrials) * each;
  kind.requests = (kind.requests + 1) % period;
  const size_t trials = (end - first) * each;
  if (request < trials) {
    timed_kind_ = index;
    timed_way_ = first + request / each;
    timed_bytes_ = block_bytes;
    return {static_cast<CopyWay>(timed_way_), request % each >= each / 4};
  }
  if (request == trials) {
    for (size_t way = first; way < end; ++way) {
      segment_.rank_page(rank_).copy_times.nanoseconds[index][way].store(take_median(kind.nanoseconds[way]));
    }
  } else if (request == trials + 1) {
    kind.best = fastest(index, first, end);
  }
  return {kind.best, false};
}

// By the MiB, since the requests of a kind differ in size.
void CopyChoice::record(uint64_t nanoseconds) {
  kinds_[timed_kind_].nanoseconds[timed_way_].push_back((nanoseconds << 20) / timed_bytes_);
}

// A way's time is that of the rank that came last, which has waited for no other. Fetching must win by a quarter: a tie
// means that the cores are far apart, and only the other ways get twice as fast when they are moved together.
CopyWay CopyChoice::fastest(size_t kind, size_t first, size_t end) const {
  std::pair best(UINT64_MAX, first);
  for (int rank = 0; rank < static_cast<int>(segment_.geometry().ranks); ++rank) {
    for (size_t way = first; way < end; ++way) {
      const uint64_t time = segment_.rank_page(rank).copy_times.nanoseconds[kind][way].load();
      const bool fetches = static_cast<CopyWay>(way) == CopyWay::Fetch;
      best = std::min(best, {fetches ? time + std::min(time / 4, UINT64_MAX - time) : time, way});
    }
  }
  return static_cast<CopyWay>(best.second);
}

Shape shape_for(CopyWay way, const Program& program, ShapeKey key) {
  if (way == CopyWay::Fetch) key.piece_bytes = std::max(key.piece_bytes, key.count * size_of(key.type));
  Shape shape = shape_of(program, key);
  shape.total = way == CopyWay::Fetch ? 0 : kNeverFetch;
  shape.streaming = way == CopyWay::Streamed;
  return shape;
}

}  // namespace theseus
