// Rail programs, run for all ranks on a plain model of NCCL's calls.
#include "select/balance/rail_program.h"

#include <gtest/gtest.h>

#include <array>
#include <deque>
#include <map>
#include <numeric>

namespace theseus::rail_program_test {
namespace {

using Hosts = std::vector<std::vector<int>>;
using Weights = std::vector<uint64_t>;
using Values = std::vector<int64_t>;
constexpr size_t kElement = sizeof(int64_t);

int64_t input_of(size_t rank, size_t index) { return static_cast<int64_t>(index * 1000 + rank * rank + 1); }

class Cluster {
 public:
  Cluster(Hosts hosts, const RailRequest& request, bool in_place)
      : hosts_(std::move(hosts)), request_(request), ranks_(hosts_.size() * hosts_[0].size()), in_place_(in_place) {
    const size_t all = request.collective == Collective::AllReduce ? request.count : request.count * ranks_;
    for (size_t rank = 0; rank < ranks_; ++rank) {
      const Values scratch(rail_scratch_bytes(request.chunk_bytes, hosts_.size()) / kElement);
      memory_.push_back({Values(all), Values(all), scratch, scratch});
      for (size_t i = 0; i < length_of(RailCall::Buffer::Input); ++i) {
        at(rank, {RailCall::Buffer::Input, i}, 0) = input_of(rank, i);
      }
    }
  }

  // In the order of NcclRails, which gathers a chunk before it delivers the one before.
  void run(const RailShares& shares) {
    std::vector<RailProgram> programs;
    programs.reserve(ranks_);
    for (size_t rank = 0; rank < ranks_; ++rank) programs.emplace_back(hosts_, rank, shares, request_);
    chunks = programs[0].chunks();
    sent.assign(shares.weights.size(), 0);
    for (size_t chunk = 0; chunk <= chunks; ++chunk) {
      for (const auto& host : hosts_) {
        if (chunk < chunks) run_group(programs, host, &RailChunk::before, chunk);
        if (chunk > 0) run_group(programs, host, &RailChunk::after, chunk - 1);
      }
      for (size_t rail = 0; rail < shares.weights.size() && chunk < chunks; ++rail) {
        std::vector<int> members;
        members.reserve(hosts_.size());
        for (const auto& host : hosts_) members.push_back(host[rail]);
        sent[rail] += run_group(programs, members, &RailChunk::across, chunk);
      }
    }
  }

  size_t wrong_elements() {
    size_t wrong = 0;
    for (size_t rank = 0; rank < ranks_; ++rank) {
      for (size_t i = 0; i < length_of(RailCall::Buffer::Output); ++i) {
        wrong += at(rank, {RailCall::Buffer::Output, i}, 0) != expected(rank, i) ? 1 : 0;
      }
    }
    return wrong;
  }

  size_t chunks = 0;
  std::vector<size_t> sent;  // by rail: the counts of its calls

 private:
  int64_t expected(size_t rank, size_t index) const {
    if (request_.collective == Collective::AllGather) return input_of(index / request_.count, index % request_.count);
    if (request_.collective == Collective::AllToAll)
      return input_of(index / request_.count, rank * request_.count + index % request_.count);
    if (request_.collective == Collective::ReduceScatter) index += rank * request_.count;
    int64_t sum = 0;
    for (size_t other = 0; other < ranks_; ++other) sum += input_of(other, index);
    return sum;
  }

  size_t length_of(RailCall::Buffer buffer) const {
    const Collective whole = buffer == RailCall::Buffer::Input ? Collective::ReduceScatter : Collective::AllGather;
    const bool has_all = request_.collective == whole || request_.collective == Collective::AllToAll;
    return has_all ? request_.count * ranks_ : request_.count;
  }

  int64_t& at(size_t rank, RailCall::Place place, size_t chunk) {
    if (place.buffer == RailCall::Buffer::Scratch) return memory_[rank].at(2 + chunk % 2).at(place.offset);
    EXPECT_LT(place.offset, length_of(place.buffer));
    if (!in_place_) return memory_[rank].at(static_cast<size_t>(place.buffer)).at(place.offset);
    const bool is_block = length_of(place.buffer) < memory_[rank][0].size();
    return memory_[rank][0].at((is_block ? rank * request_.count : 0) + place.offset);
  }

  Values read(int rank, RailCall::Place place, size_t count, size_t chunk) {
    Values values(count);
    for (size_t i = 0; i < count; ++i)
      values[i] = at(static_cast<size_t>(rank), {place.buffer, place.offset + i}, chunk);
    return values;
  }

  void write(int rank, RailCall::Place place, std::span<const int64_t> values, size_t chunk) {
    for (const int64_t value : values) at(static_cast<size_t>(rank), {place.buffer, place.offset++}, chunk) = value;
  }

  // `calls`: one of each member.
  void run_collective(const std::vector<int>& members, const std::vector<RailCall>& calls, size_t chunk) {
    const RailCall& first = calls[0];
    const bool gathers = first.collective == Collective::AllGather;
    const bool scatters = first.collective == Collective::ReduceScatter;
    Values result(gathers || scatters ? first.count * members.size() : first.count);
    for (size_t member = 0; member < members.size(); ++member) {
      const RailCall& call = calls[member];
      ASSERT_EQ(std::tie(call.collective, call.count, call.root), std::tie(first.collective, first.count, first.root));
      if (call.collective == Collective::Broadcast && static_cast<int>(member) != call.root) continue;
      const Values given = read(members[member], call.from, gathers ? call.count : result.size(), chunk);
      for (size_t i = 0; i < given.size(); ++i) result[(gathers ? member * call.count : 0) + i] += given[i];
    }
    for (size_t member = 0; member < members.size(); ++member) {
      if (first.collective == Collective::Reduce && static_cast<int>(member) != first.root) continue;
      const std::span<const int64_t> all(result);
      write(members[member], calls[member].to, scatters ? all.subspan(member * first.count, first.count) : all, chunk);
    }
  }

  // Returns the sum of the counts of the collectives and the receives.
  size_t run_group(const std::vector<RailProgram>& programs, const std::vector<int>& members,
                   std::vector<RailCall> RailChunk::* stage, size_t chunk) {
    std::map<size_t, std::vector<RailCall>> collectives;
    std::map<std::pair<int, int>, std::deque<Values>> messages;
    std::vector<std::pair<int, RailCall>> receives;
    for (int member = 0; member < static_cast<int>(members.size()); ++member) {
      const int rank = members[static_cast<size_t>(member)];
      const RailChunk own = programs[static_cast<size_t>(rank)].chunk(chunk);
      size_t number = 0;
      for (const RailCall& call : own.*stage) {
        if (call.collective != Collective::SendRecv) {
          collectives[number++].push_back(call);
        } else if (call.sends) {
          messages[{member, call.root}].push_back(read(rank, call.from, call.count, chunk));
        } else {
          receives.emplace_back(member, call);
        }
      }
    }
    size_t counts = 0;
    for (const auto& [member, call] : receives) {
      counts += call.count;
      std::deque<Values>& queue = messages[{call.root, member}];
      EXPECT_EQ(queue.at(0).size(), call.count);
      write(members[static_cast<size_t>(member)], call.to, queue.front(), chunk);
      queue.pop_front();
    }
    for (const auto& [ends, queue] : messages) EXPECT_TRUE(queue.empty());
    for (const auto& [number, calls] : collectives) {
      EXPECT_EQ(calls.size(), members.size());
      if (calls.size() == members.size()) run_collective(members, calls, chunk);
      counts += calls[0].count;
    }
    return counts;
  }

  Hosts hosts_;
  RailRequest request_;
  size_t ranks_;
  bool in_place_;
  std::vector<std::array<Values, 4>> memory_;  // input, output, and the scratch of two chunks
};

constexpr std::array kHealed{Collective::AllReduce, Collective::AllGather, Collective::ReduceScatter,
                             Collective::AllToAll};

TEST(RailProgram, GivesTheResultOfItsCollective) {
  const std::vector<std::pair<Hosts, Weights>> cases{{{{0, 1}, {2, 3}}, {1000, 100}},
                                                     {{{0, 3}, {1, 4}, {2, 5}}, {0, 1000}},
                                                     {{{0, 1, 2, 3}, {4, 5, 6, 7}}, {1000, 500, 0, 1000}},
                                                     {{{0, 2, 5}, {1, 3, 4}}, {1, 1000, 333}}};
  for (const auto& [hosts, shares] : cases) {
    for (const Collective collective : kHealed) {
      for (const size_t count : {1, 15, 16, 1001}) {
        for (const size_t chunk_bytes : {1, 4096, 1 << 18}) {
          for (const bool in_place : {false, collective != Collective::AllToAll}) {
            Cluster cluster(hosts, {collective, count, kElement, std::max(chunk_bytes, count)}, in_place);
            cluster.run({shares, count % 2});
            ASSERT_EQ(cluster.wrong_elements(), 0) << name_of(collective) << " " << count << " " << chunk_bytes;
          }
        }
      }
    }
  }
}

TEST(RailProgram, EachRailCarriesItsShareInChunks) {
  const std::tuple<Collective, size_t, size_t> cases[] = {{Collective::AllReduce, 4, 800},
                                                          {Collective::AllGather, 32, 3200},
                                                          {Collective::ReduceScatter, 32, 3200},
                                                          {Collective::AllToAll, 229, 25'600}};
  for (const auto& [collective, chunks, fifth] : cases) {
    Cluster cluster({{0, 1, 2, 3}, {4, 5, 6, 7}}, {collective, 4000, kElement, 8000}, false);
    cluster.run({{1000, 500, 0, 1000}});
    EXPECT_EQ(cluster.chunks, chunks);
    EXPECT_EQ(cluster.sent, (std::vector<size_t>{2 * fifth, fifth, 0, 2 * fifth}));
  }
}

TEST(RailProgram, LongCallsGetDeeperPipelines) {
  const Hosts hosts{{0, 1}, {2, 3}};
  const auto chunks = [&](size_t bytes, uint64_t nic_rate) {
    return RailProgram(hosts, 0, {{1000, 500}, nic_rate}, {Collective::AllReduce, bytes, 1, 64 << 20}).chunks();
  };
  EXPECT_EQ(chunks(2'000'000, 50'000'000'000), 1);
  EXPECT_EQ(chunks(50'000'000, 50'000'000'000), 3);
  EXPECT_EQ(chunks(2'000'000, 1'000'000), 8);
  EXPECT_EQ(chunks(2'000'000, 0), 1);
  EXPECT_EQ(chunks(size_t{4} << 30, 50'000'000'000), 64);
}

// NIC n belongs to rank n.
Topology with_own_nics(int hosts, int ranks_per_host) {
  Topology topology = uniform_hosts(hosts, ranks_per_host, 1);
  topology.nics.resize(topology.host_of_rank.size());
  std::iota(topology.nics.begin(), topology.nics.end(), 0);
  return topology;
}

NicHealth health_of(const std::vector<double>& ids, const std::vector<double>& speeds) { return {speeds, ids}; }

TEST(RailShares, FollowTheSlowestNicOfEachRail) {
  EXPECT_EQ(*rail_weights(with_own_nics(4, 2), health_of({3, 7}, {0.5, 0.1})), (Weights{1000, 100}));
  EXPECT_EQ(*rail_weights(with_own_nics(2, 4), health_of({0, 6}, {0.5, 0.1})), (Weights{500, 1000, 0, 1000}));
}

TEST(RailShares, SharedNicsGoWithTheRanksInOrder) {
  EXPECT_EQ(*rail_weights(uniform_hosts(2, 4, 2), health_of({3}, {0.5})), (Weights{1000, 1000, 500, 500}));
  EXPECT_EQ(*rail_weights(uniform_hosts(2, 2, 4), health_of({1}, {0.5})), (Weights{500, 1000}));
}

TEST(RailShares, ARefusalSaysWhy) {
  const auto why = [](const Topology& topology, const std::vector<double>& slow) {
    return rail_weights(topology, health_of(slow, std::vector(slow.size(), 0.5))).status().message();
  };
  EXPECT_NE(why(with_own_nics(4, 1), {0}).find("one rank on each host"), std::string::npos);
  EXPECT_NE(why(with_own_nics(2, 2), {0, 3}).find("equally slow"), std::string::npos);
  EXPECT_NE(why({.host_of_rank = {0, 0, 1}}, {0}).find("different numbers of ranks"), std::string::npos);
}

}  // namespace
}  // namespace theseus::rail_program_test
