#include "select/balance/relay_program.h"

#include <algorithm>
#include <span>

namespace theseus {
namespace {

// NCCL copies 16 bytes at a time only between addresses that are aligned so.
constexpr uint64_t kPieceAlignment = 16;
constexpr uint64_t kScratchSlots = 4;

uint64_t aligned_down(uint64_t bytes) { return bytes / kPieceAlignment * kPieceAlignment; }

// The part of a segment between two positions of its lane, in which it begins at `position`.
LaneSegment piece_of(LaneSegment segment, uint64_t position, uint64_t begin, uint64_t end) {
  const auto in_message = [&](uint64_t in_lane) {
    const uint64_t offset = segment.offset + std::clamp(in_lane, position, position + segment.bytes) - position;
    return offset == segment.message_bytes ? offset : aligned_down(offset);
  };
  const uint64_t first = in_message(begin), last = in_message(end);
  segment.offset = first;
  segment.bytes = last - first;
  return segment;
}

// Ranks that list the same NICs get them from NCCL by distance, which on common machines follows the order of both.
NicId slowest_nic_of(const Topology& topology, const NicHealth& health, const std::vector<int>& host, size_t place) {
  const auto shares = [&](int rank) { return nic_of(topology, rank, 0) == nic_of(topology, host[place], 0); };
  const auto sharers = std::max<size_t>(1, static_cast<size_t>(std::ranges::count_if(host, shares)));
  const auto turn = static_cast<size_t>(std::ranges::count_if(std::span(host).first(place), shares));
  const auto rails = static_cast<size_t>(topology.rails);
  const size_t first = turn * rails / sharers, end = std::max(first + 1, (turn + 1) * rails / sharers);
  NicId slowest = nic_of(topology, host[place], static_cast<int>(first));
  for (size_t rail = first + 1; rail < end; ++rail) {
    const NicId nic = nic_of(topology, host[place], static_cast<int>(rail));
    if (health.speed_of(nic) < health.speed_of(slowest)) slowest = nic;
  }
  return slowest;
}

// With n rounds, 1/n of the work inside the hosts is not overlapped, and launches cost n times. That work takes about
// as long as the network's, so the sum is least at the root of their ratio.
size_t pipeline_depth(size_t nic_bytes, uint64_t nic_rate) {
  constexpr uint64_t kRoundsPerSecond = 20'000;  // that a rank can launch
  constexpr size_t kDeepest = 8;
  const __uint128_t ratio = nic_rate == 0 ? 0 : __uint128_t{nic_bytes} * kRoundsPerSecond / nic_rate;
  size_t depth = 1;
  while (depth < kDeepest && __uint128_t{depth + 1} * (depth + 1) <= ratio) ++depth;
  return depth;
}

}  // namespace

Topology as_nccl_uses(const Topology& topology, const NicHealth& health) {
  Topology used{topology.host_of_rank, 1, std::vector<NicId>(topology.host_of_rank.size())};
  for (const std::vector<int>& host : ranks_by_host(topology)) {
    for (size_t place = 0; place < host.size(); ++place) {
      used.nics[static_cast<size_t>(host[place])] = slowest_nic_of(topology, health, host, place);
    }
  }
  return used;
}

bool gains_from_relays(const RelayLoad& load, uint64_t nic_rate) {
  constexpr uint64_t kLeastGain = 128 << 10;
  constexpr uint64_t kVotesPerSecond = 1000;
  return load.direct > load.relayed + std::max({kLeastGain, nic_rate / kVotesPerSecond, load.relayed / 10});
}

// A piece grows by alignment at its start and in the scratch memory, and by the rounding of lanes and rounds.
size_t relay_rounds(const RelayLoad& load, uint64_t scratch_bytes, uint64_t nic_rate) {
  const uint64_t slot = aligned_down(scratch_bytes / kScratchSlots),
                 padding = load.segments * 2 * (kPieceAlignment + 1);
  if (slot <= 2 * padding) return 0;
  return std::max<size_t>(load.gateway_bytes / (slot - padding) + 1, pipeline_depth(load.relayed, nic_rate));
}

RelayProgram::RelayProgram(const RelayPlanner& planner, int rank, const AgreedCounts& counts, size_t rounds)
    : rank_(rank),
      rounds_(rounds),
      slot_bytes_(aligned_down(counts.terms.scratch_bytes / kScratchSlots)),
      lanes_(planner.lanes(rank, counts.of_host)) {
  const std::vector<int>& locals = planner.local_ranks(rank);
  const size_t ranks = counts.relayable.size() / 2;
  const auto place = static_cast<size_t>(std::ranges::find(locals, rank) - locals.begin());
  const std::span<const uint64_t> own = std::span(counts.of_host).subspan(2 * ranks * place, 2 * ranks);
  for (size_t index = 0; index < own.size(); ++index) {
    const auto peer = static_cast<int>(index % ranks);
    if (own[index] > 0 && (own[index] < kSmallestRelayed || std::ranges::binary_search(locals, peer))) {
      direct_.push_back({index < ranks, peer, peer, 0, own[index]});
    }
  }
}

std::vector<RelayTransfer> RelayProgram::group(size_t number) const {
  std::vector<RelayTransfer> group;
  if (number < rounds_) add_stage(Stage::Gather, number, group);
  if (number >= 1 && number <= rounds_) add_stage(Stage::Cross, number - 1, group);
  if (number >= 2) add_stage(Stage::Deliver, number - 2, group);
  if (number == 1) group.insert(group.end(), direct_.begin(), direct_.end());
  return group;
}

void RelayProgram::add_stage(Stage stage, size_t round, std::vector<RelayTransfer>& group) const {
  uint64_t next_out = round % 2 * slot_bytes_, next_in = (2 + round % 2) * slot_bytes_;
  for (const RelayLane& lane : lanes_) {
    const auto start_of = [&](size_t number) {
      return static_cast<uint64_t>(__uint128_t{lane.bytes} * number / rounds_);
    };
    uint64_t& next = lane.sender == rank_ ? next_out : next_in;
    uint64_t position = 0;
    for (const LaneSegment& segment : lane.segments) {
      const LaneSegment piece = piece_of(segment, position, start_of(round), start_of(round + 1));
      position += segment.bytes;
      if (piece.bytes == 0) continue;
      add_piece(stage, lane, piece, next, group);
      if (lane.sender == rank_ || lane.receiver == rank_) next += aligned_down(piece.bytes + kPieceAlignment - 1);
    }
  }
}

void RelayProgram::add_piece(Stage stage, const RelayLane& lane, const LaneSegment& piece, uint64_t in_scratch,
                             std::vector<RelayTransfer>& group) const {
  const int from = stage == Stage::Gather ? piece.source : stage == Stage::Cross ? lane.sender : lane.receiver;
  const int to = stage == Stage::Gather ? lane.sender : stage == Stage::Cross ? lane.receiver : piece.destination;
  if (from == to || (rank_ != from && rank_ != to)) return;
  RelayTransfer transfer{rank_ == from, rank_ == from ? to : from, RelayTransfer::kScratch, in_scratch, piece.bytes};
  if (rank_ == piece.source || rank_ == piece.destination) {
    transfer.message = transfer.sends ? piece.destination : piece.source;
    transfer.offset = piece.offset;
  }
  group.push_back(transfer);
}

}  // namespace theseus
