// Checks that sends, receives and uneven all-to-all are counted and traced, on the memory that THESEUS_DEVICE selects.
#pragma once

#include <filesystem>
#include <fstream>
#include <string>
#include <tuple>
#include <vector>

#include "observe/counters.h"
#include "rank_processes.h"

namespace theseus::testing {

// Requests, bytes and failures of this process.
inline std::tuple<int, int, int> counted(Collective collective) {
  for (const CollectiveSnapshot& row : take_snapshot().collectives) {
    if (row.collective == collective) return {row.requests, row.bytes, row.failures};
  }
  return {0, 0, 0};
}

// The name and the arguments of each bar of a trace file, which has one event a line.
inline std::vector<std::string> bars_of(const std::filesystem::path& trace) {
  const std::string prefix = R"({"ph":"X","name":")";
  std::vector<std::string> bars;
  std::ifstream file(trace);
  for (std::string line; std::getline(file, line);) {
    if (!line.starts_with(prefix)) continue;
    const size_t arguments = line.rfind('{');
    bars.push_back(line.substr(prefix.size(), line.find('"', prefix.size()) - prefix.size()) +
                   line.substr(arguments, line.find('}', arguments) + 1 - arguments));
  }
  return bars;
}

// For in_processes(), with two ranks.
inline void check_transfer_telemetry(const UniqueId& id, int rank) {
  const auto trace = std::filesystem::temp_directory_path() / ("theseus-trace-" + std::to_string(getpid()));
  setenv("THESEUS_TRACE", trace.c_str(), 1);
  const Result<Communicator*> made = Communicator::init(id, 2, rank, {});
  ASSERT_TRUE(made.ok()) << made.status().message();
  Communicator& communicator = **made;
  const Result<void*> out = mem_alloc(4096);
  const Result<void*> in = mem_alloc(4096);
  ASSERT_TRUE(out.ok() && in.ok());
  const int peer = 1 - rank;

  EXPECT_OK(rank == 0 ? communicator.send(*out, 10, DataType::Int32, peer)
                      : communicator.recv(*in, 10, DataType::Int32, peer));
  group_start();
  EXPECT_OK(communicator.send(*out, 3, DataType::Int64, peer));
  EXPECT_OK(communicator.recv(*in, 3, DataType::Int64, peer));
  EXPECT_OK(group_end());
  // Each rank keeps one element. Rank 0 sends 7 and receives 2, so the larger buffer of either rank has 8.
  const size_t counts[2][2] = {{1, 7}, {2, 1}};
  const size_t received[2] = {counts[0][rank], counts[1][rank]};
  const size_t offsets[2] = {0, 16};
  EXPECT_OK(communicator.all_to_all_v({*out, counts[rank], offsets, *in, received, offsets, DataType::Int32}));
  EXPECT_EQ(counted(Collective::SendRecv), std::tuple(3, 40 + 24 + 24, 0));
  EXPECT_EQ(counted(Collective::AllToAllV), std::tuple(1, 32, 0));

  EXPECT_OK(Communicator::destroy(*made));
  const std::vector<std::string> expected = {
      std::string(R"(SendRecv{"request":0,"bytes":40,"schedule":")") + (rank == 0 ? "send" : "recv") + "\"}",
      R"(SendRecv{"request":0,"bytes":24,"schedule":"send"})", R"(SendRecv{"request":0,"bytes":24,"schedule":"recv"})",
      R"(AllToAllV{"request":1,"bytes":32,"schedule":"direct"})"};
  EXPECT_EQ(bars_of(trace), expected);
  std::filesystem::remove(trace);
  EXPECT_OK(mem_free(*out));
  EXPECT_OK(mem_free(*in));
}

}  // namespace theseus::testing
