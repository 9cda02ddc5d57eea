#include "select/balance/rail_program.h"

#include <algorithm>
#include <numeric>

namespace theseus {
namespace {

using RailBuffer = RailCall::Buffer;

// NCCL's kernels are fastest on aligned buffers.
constexpr size_t kRailUnitBytes = 128;

size_t parts_needed(size_t total, size_t part) { return (total + part - 1) / part; }

// Ranks that list the same NICs get them from NCCL by distance, which on common machines follows the order of both.
uint64_t speed_of_place(const Topology& topology, const NicHealth& health, const std::vector<int>& host, size_t place) {
  const bool shared = nic_of(topology, host.front(), 0) == nic_of(topology, host.back(), 0);
  const auto rails = static_cast<size_t>(topology.rails);
  const size_t first = shared ? place * rails / host.size() : 0;
  const size_t end = shared ? std::max(first + 1, (place + 1) * rails / host.size()) : rails;
  uint64_t speed = NicHealth::kFullSpeed;
  for (size_t rail = first; rail < end; ++rail) {
    speed = std::min(speed, health.speed_of(nic_of(topology, host[place], static_cast<int>(rail))));
  }
  return speed;
}

}  // namespace

Result<RailShares> rail_shares(const Topology& topology, const NicHealth& health) {
  const std::vector<std::vector<int>> hosts = ranks_by_host(topology);
  const size_t rails = hosts.front().size();
  if (!topology.cables.empty()) return Status::usage("its hosts have no switch");
  if (std::ranges::any_of(hosts, [rails](const std::vector<int>& host) { return host.size() != rails; })) {
    return Status::usage("its hosts have different numbers of ranks");
  }
  if (rails == 1) return Status::usage("it has one rank on each host, so no other rank can carry that rank's data");
  RailShares shares(rails, NicHealth::kFullSpeed);
  for (const std::vector<int>& host : hosts) {
    for (size_t rail = 0; rail < rails; ++rail) {
      shares[rail] = std::min(shares[rail], speed_of_place(topology, health, host, rail));
    }
  }
  const auto [slowest, fastest] = std::ranges::minmax(shares);
  if (slowest == fastest) return Status::usage("all of its rails are equally slow");
  const uint64_t total = std::accumulate(shares.begin(), shares.end(), uint64_t{0});
  for (uint64_t& share : shares) {
    if (share < fastest && is_left_out(share, share, total)) share = 0;
  }
  return shares;
}

bool has_rail_program(Collective collective) {
  return collective == Collective::AllReduce || collective == Collective::AllGather ||
         collective == Collective::ReduceScatter;
}

// A rail seldom has more than half of a chunk; if it does, there are more chunks.
size_t rail_scratch_bytes(size_t chunk_bytes, size_t hosts) {
  return std::max<size_t>(chunk_bytes / 2 / kRailUnitBytes, hosts) * kRailUnitBytes;
}

RailProgram::RailProgram(const std::vector<std::vector<int>>& hosts, int rank, std::span<const uint64_t> shares,
                         const RailRequest& request)
    : hosts_(hosts), request_(request), unit_(kRailUnitBytes / request.element_bytes), starts_{0} {
  for (size_t host = 0; host < hosts.size(); ++host) {
    if (const auto own = std::ranges::find(hosts[host], rank); own != hosts[host].end()) {
      host_ = host;
      rail_ = static_cast<int>(own - hosts[host].begin());
    }
  }
  const bool in_blocks = request.collective != Collective::AllReduce;
  length_ = in_blocks ? request.count * shares.size() : request.count;
  const std::vector<uint64_t> units = apportion(parts_needed(length_, unit_), shares);
  for (const uint64_t part : units) starts_.push_back(starts_.back() + part);
  chunks_ = parts_needed(length_ * (in_blocks ? hosts.size() : 1) * request.element_bytes, request.chunk_bytes);
  if (in_blocks) {
    const size_t room = rail_scratch_bytes(request.chunk_bytes, hosts.size()) / kRailUnitBytes / hosts.size();
    chunks_ = std::max(chunks_, parts_needed(std::ranges::max(units), room));
  }
}

RailProgram::Range RailProgram::range_of(size_t rail, size_t chunk) const {
  const auto start_of = [&](size_t number) {
    const auto units = static_cast<size_t>(__uint128_t{starts_[rail + 1] - starts_[rail]} * number / chunks_);
    return std::min((starts_[rail] + units) * unit_, length_);
  };
  return {start_of(chunk), start_of(chunk + 1) - start_of(chunk)};
}

std::vector<RailProgram::Segment> RailProgram::segments_of(Range range) const {
  std::vector<Segment> segments;
  for (size_t done = 0; done < range.count; done += segments.back().count) {
    const size_t in_block = (range.begin + done) % request_.count;
    segments.push_back({static_cast<int>((range.begin + done) / request_.count), in_block, done,
                        std::min(range.count - done, request_.count - in_block)});
  }
  return segments;
}

size_t RailProgram::in_all_blocks(size_t host, const Segment& segment) const {
  return static_cast<size_t>(hosts_[host][static_cast<size_t>(segment.owner)]) * request_.count + segment.in_block;
}

RailChunk RailProgram::chunk(size_t number) const {
  RailChunk chunk;
  for (int rail = 0; rail + 1 < static_cast<int>(starts_.size()); ++rail) {
    const Range range = range_of(static_cast<size_t>(rail), number);
    if (range.count == 0) continue;
    switch (request_.collective) {
      case Collective::AllGather: add_all_gather(rail, range, chunk); break;
      case Collective::ReduceScatter: add_reduce_scatter(rail, range, chunk); break;
      default: add_all_reduce(rail, range, chunk);
    }
  }
  return chunk;
}

void RailProgram::add_all_reduce(int rail, Range range, RailChunk& chunk) const {
  const RailCall::Place output{RailBuffer::Output, range.begin};
  chunk.before.push_back({Collective::Reduce, {RailBuffer::Input, range.begin}, output, range.count, rail});
  if (rail == rail_) chunk.across.push_back({Collective::AllReduce, output, output, range.count});
  chunk.after.push_back({Collective::Broadcast, output, output, range.count, rail});
}

// In this and the next, the scratch memory of a rail's rank has the range of each host, one after the other.
void RailProgram::add_all_gather(int rail, Range range, RailChunk& chunk) const {
  const size_t own = host_ * range.count;
  for (const Segment& segment : segments_of(range)) {
    if (segment.owner == rail_) {
      chunk.before.push_back(
          {Collective::SendRecv, {RailBuffer::Input, segment.in_block}, {}, segment.count, rail, true});
    }
    if (rail == rail_) {
      chunk.before.push_back(
          {Collective::SendRecv, {}, {RailBuffer::Scratch, own + segment.in_range}, segment.count, segment.owner});
    }
    for (size_t host = 0; host < hosts_.size(); ++host) {
      const RailCall::Place from{RailBuffer::Scratch, host * range.count + segment.in_range};
      chunk.after.push_back(
          {Collective::Broadcast, from, {RailBuffer::Output, in_all_blocks(host, segment)}, segment.count, rail});
    }
  }
  if (rail == rail_) chunk.across.push_back({Collective::AllGather, {RailBuffer::Scratch, own}, {}, range.count});
}

void RailProgram::add_reduce_scatter(int rail, Range range, RailChunk& chunk) const {
  const size_t own = host_ * range.count;
  for (const Segment& segment : segments_of(range)) {
    for (size_t host = 0; host < hosts_.size(); ++host) {
      const RailCall::Place to{RailBuffer::Scratch, host * range.count + segment.in_range};
      chunk.before.push_back(
          {Collective::Reduce, {RailBuffer::Input, in_all_blocks(host, segment)}, to, segment.count, rail});
    }
    if (rail == rail_) {
      chunk.after.push_back({Collective::SendRecv,
                             {RailBuffer::Scratch, own + segment.in_range},
                             {},
                             segment.count,
                             segment.owner,
                             true});
    }
    if (segment.owner == rail_) {
      chunk.after.push_back({Collective::SendRecv, {}, {RailBuffer::Output, segment.in_block}, segment.count, rail});
    }
  }
  if (rail == rail_) chunk.across.push_back({Collective::ReduceScatter, {}, {RailBuffer::Scratch, own}, range.count});
}

}  // namespace theseus
