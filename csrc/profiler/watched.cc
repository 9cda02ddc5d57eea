#include "profiler/watched.h"

#include <algorithm>
#include <array>
#include <cinttypes>
#include <cstdio>
#include <utility>

namespace theseus::profiler {
namespace {

// In the order of DataType.
constexpr std::array<std::string_view, kDataTypes> kTypeNames{
    "ncclInt8",    "ncclUint8",   "ncclInt32",   "ncclUint32",   "ncclInt64",      "ncclUint64",
    "ncclFloat16", "ncclFloat32", "ncclFloat64", "ncclBfloat16", "ncclFloat8e4m3", "ncclFloat8e5m2"};
// In the order of Collective.
constexpr std::array<std::string_view, 8> kFunctionNames{"AllReduce", "AllGather", "ReduceScatter", "Broadcast",
                                                         "Reduce",    "AlltoAll",  "Gather",        "Scatter"};

template <class Enum, size_t kCount>
Enum named(const std::array<std::string_view, kCount>& names, const char* name, Enum otherwise) {
  const auto found = std::ranges::find(names, std::string_view(name == nullptr ? "" : name));
  return found == names.end() ? otherwise : static_cast<Enum>(found - names.begin());
}

// Requests wrap around. A collective comes before transfers.
bool precedes(uint32_t request, uint32_t other) {
  return request != 0 && (other == 0 || static_cast<int32_t>(request - other) < 0);
}

}  // namespace

Watched::Watched(Identity identity, GpuClock& clock)
    : identity_(std::move(identity)),
      by_index_(index_of(identity_.ranks, false)),
      kernels_({.communicator = identity_.hash, .rank = identity_.rank, .ranks = identity_.ranks}, clock) {
  std::array<char, 17> hash{};
  std::snprintf(hash.data(), hash.size(), "%016" PRIx64, identity_.hash);
  calls_->open(std::string(kIdPrefix) + hash.data(), identity_.name, identity_.rank, identity_.ranks);
}

uint32_t Watched::enter_collective(const char* function, const char* type, uint64_t count) {
  RecordedCall call{.collective = named(kFunctionNames, function, Collective::Barrier),
                    .type = named(kTypeNames, type, DataType::Uint8),
                    .count = count};
  const std::lock_guard lock(mutex_);
  if (++requests_ == 0) ++requests_;
  call.request = requests_;
  calls_->enter(call);
  return call.request;
}

void Watched::enter_transfer(const char* function, const char* type, uint64_t count, int peer) {
  const uint64_t bytes = count * size_of(named(kTypeNames, type, DataType::Uint8));
  const std::lock_guard lock(mutex_);
  calls_->enter_transfer(function != nullptr && std::string_view(function) == "Send", peer, bytes);
}

uint32_t Watched::launch(const char* function, const char* type, uint64_t count, int channels) {
  const Collective collective = named(kFunctionNames, function, Collective::SendRecv);
  const bool has_blocks = collective == Collective::AllGather || collective == Collective::ReduceScatter ||
                          collective == Collective::AllToAll;
  const uint64_t bytes = count * size_of(named(kTypeNames, type, DataType::Uint8)) * (has_blocks ? identity_.ranks : 1);
  return kernels_.launch(collective, bytes, channels);
}

Link* Watched::add_link(uint32_t index) {
  const std::lock_guard lock(mutex_);
  if (link(index) == nullptr) {
    Link& added = *links_.emplace_back(std::make_unique<Link>());
    added.peer = static_cast<int>(index / 2);
    added.sends = index % 2 != 0;
    by_index_[index].store(&added, std::memory_order_release);
  }
  return link(index);
}

const std::vector<const Link*>& Watched::links() {
  const std::lock_guard lock(mutex_);
  while (seen_.size() < links_.size()) seen_.push_back(links_[seen_.size()].get());
  return seen_;
}

// The time does not count as waited: ranks without proxy operations would seem to be late.
bool Watched::show_wait(uint64_t now, uint64_t moved) {
  uint32_t ended = 0;
  uint32_t request = 0;
  std::vector<int> peers;
  for (const Link* each : links()) {
    const uint32_t its_ended = each->ended;
    ended += its_ended + each->relayed;
    if (static_cast<int32_t>(each->begun - its_ended) <= 0) continue;
    if (peers.size() < CallSlot::kPeers) peers.push_back(each->peer);
    if (const uint32_t its = each->request; precedes(its, request)) request = its;
  }
  const bool some_ended = std::exchange(ended_, ended) != ended;
  const bool has_moved = std::exchange(moved_, moved) != moved;
  if (peers.empty()) {
    wait_ = {};
    calls_->end_wait(now);
    return some_ended;
  }
  if (wait_.kind == WaitKind::None || wait_.request != request || (request == 0 && some_ended)) {
    wait_ = {WaitKind::Call, request, now, now};
  } else if (some_ended || has_moved) {
    wait_.progress_ns = now;
  }
  calls_->show_wait(wait_, peers);
  return true;
}

void Watched::leave_call_page() {
  const std::lock_guard lock(mutex_);
  calls_ = std::make_unique<CallRecorder>();
}

}  // namespace theseus::profiler
