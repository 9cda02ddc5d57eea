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

}  // namespace

// With n chunks, 1/n of the work inside the hosts is not overlapped, and launches cost n times. That work takes about
// as long as the network's, so the sum is least at the root of their ratio.
size_t pipeline_depth(size_t rail_bytes, uint64_t nic_rate) {
  constexpr uint64_t kChunksPerSecond = 20'000;  // that a rank can launch
  constexpr size_t kDeepest = 8;
  const __uint128_t ratio = nic_rate == 0 ? 0 : __uint128_t{rail_bytes} * kChunksPerSecond / nic_rate;
  size_t depth = 1;
  while (depth < kDeepest && __uint128_t{depth + 1} * (depth + 1) <= ratio) ++depth;
  return depth;
}

Topology as_nccl_uses(const Topology& topology, const NicHealth& health) {
  Topology used{topology.host_of_rank, 1, std::vector<NicId>(topology.host_of_rank.size())};
  for (const std::vector<int>& host : ranks_by_host(topology)) {
    for (size_t place = 0; place < host.size(); ++place) {
      used.nics[static_cast<size_t>(host[place])] = slowest_nic_of(topology, health, host, place);
    }
  }
  return used;
}

Result<std::vector<uint64_t>> rail_weights(const Topology& topology, const NicHealth& health) {
  const std::vector<std::vector<int>> hosts = ranks_by_host(topology);
  const size_t rails = hosts.front().size();
  if (!topology.cables.empty()) return Status::usage("its hosts have no switch");
  if (std::ranges::any_of(hosts, [rails](const std::vector<int>& host) { return host.size() != rails; })) {
    return Status::usage("its hosts have different numbers of ranks");
  }
  if (rails == 1) return Status::usage("it has one rank on each host, so no other rank can carry that rank's data");
  std::vector<uint64_t> shares(rails, NicHealth::kFullSpeed);
  for (const std::vector<int>& host : hosts) {
    for (size_t rail = 0; rail < rails; ++rail) {
      shares[rail] = std::min(shares[rail], health.speed_of(slowest_nic_of(topology, health, host, rail)));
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

// An AllToAll connects each rank to all of its rail in advance, which is too much in a large job that may never make
// one.
bool has_rail_program(Collective collective, size_t hosts) {
  constexpr size_t kMostHostsOfAllToAll = 64;
  return collective == Collective::AllReduce || collective == Collective::AllGather ||
         collective == Collective::ReduceScatter ||
         (collective == Collective::AllToAll && hosts <= kMostHostsOfAllToAll);
}

// A rail seldom has more than half of a chunk; if it does, there are more chunks.
size_t rail_scratch_bytes(size_t chunk_bytes, size_t hosts) {
  return std::max<size_t>(chunk_bytes / 2 / kRailUnitBytes, 2 * hosts) * kRailUnitBytes;
}

RailProgram::RailProgram(const std::vector<std::vector<int>>& hosts, int rank, const RailShares& shares,
                         const RailRequest& request)
    : hosts_(hosts), request_(request), unit_(kRailUnitBytes / request.element_bytes), starts_{0} {
  for (size_t host = 0; host < hosts.size(); ++host) {
    if (const auto own = std::ranges::find(hosts[host], rank); own != hosts[host].end()) {
      host_ = host;
      rail_ = static_cast<int>(own - hosts[host].begin());
    }
  }
  const size_t rails = shares.weights.size();
  const bool in_blocks = request.collective != Collective::AllReduce;
  const bool exchanges = request.collective == Collective::AllToAll;
  length_ = request.count * (in_blocks ? rails : 1) * (exchanges ? rails : 1);
  const std::vector<uint64_t> units = apportion(parts_needed(length_, unit_), shares.weights);
  for (const uint64_t part : units) starts_.push_back(starts_.back() + part);
  const size_t bytes = length_ * (in_blocks ? hosts.size() : 1) * request.element_bytes;
  chunks_ = std::max(parts_needed(bytes, request.chunk_bytes), pipeline_depth(bytes / rails, shares.nic_rate));
  if (in_blocks) {
    const size_t room = rail_scratch_bytes(request.chunk_bytes, hosts.size()) / kRailUnitBytes / hosts.size();
    chunks_ = std::max(chunks_, parts_needed(std::ranges::max(units), exchanges ? room / 2 : room));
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
      case Collective::AllToAll: add_all_to_all(rail, range, chunk); break;
      default: add_all_reduce(rail, range, chunk);
    }
  }
  return chunk;
}

void RailProgram::add_transfer(std::vector<RailCall>& calls, int sender, RailCall::Place from, int receiver,
                               RailCall::Place to, size_t count) const {
  if (sender == rail_) calls.push_back({Collective::SendRecv, from, {}, count, receiver, true});
  if (receiver == rail_) calls.push_back({Collective::SendRecv, {}, to, count, sender});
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
    add_transfer(chunk.before, segment.owner, {RailBuffer::Input, segment.in_block}, rail,
                 {RailBuffer::Scratch, own + segment.in_range}, segment.count);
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
    add_transfer(chunk.after, rail, {RailBuffer::Scratch, own + segment.in_range}, segment.owner,
                 {RailBuffer::Output, segment.in_block}, segment.count);
  }
  if (rail == rail_) chunk.across.push_back({Collective::ReduceScatter, {}, {RailBuffer::Scratch, own}, range.count});
}

// The scratch memory has the range for each host, and then that from each host.
void RailProgram::add_all_to_all(int rail, Range range, RailChunk& chunk) const {
  const auto rails = static_cast<int>(hosts_.front().size());
  const std::vector<Segment> segments = segments_of(range);
  for (size_t host = 0; host < hosts_.size(); ++host) {
    const size_t out = host * range.count, in = (hosts_.size() + host) * range.count;
    for (const Segment& segment : segments) {
      const int sender = segment.owner / rails, receiver = segment.owner % rails;
      const RailCall::Place from{RailBuffer::Input, in_all_blocks(host, {receiver, segment.in_block})};
      const RailCall::Place to{RailBuffer::Output, in_all_blocks(host, {sender, segment.in_block})};
      if (host == host_) {
        add_transfer(chunk.before, sender, from, receiver, to, segment.count);
        continue;
      }
      add_transfer(chunk.before, sender, from, rail, {RailBuffer::Scratch, out + segment.in_range}, segment.count);
      add_transfer(chunk.after, rail, {RailBuffer::Scratch, in + segment.in_range}, receiver, to, segment.count);
    }
    if (rail != rail_ || host == host_) continue;
    const auto peer = static_cast<int>(host);
    chunk.across.push_back({Collective::SendRecv, {RailBuffer::Scratch, out}, {}, range.count, peer, true});
    chunk.across.push_back({Collective::SendRecv, {}, {RailBuffer::Scratch, in}, range.count, peer});
  }
}

}  // namespace theseus
