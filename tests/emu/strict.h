// Shared by the tests of what a real driver does and a kind one would not: waiting, refusing, reordering.
#pragma once

#include <gtest/gtest.h>

#include <chrono>
#include <memory>
#include <thread>
#include <vector>

#include "drivers/cuda/emu/emu.h"
#include "gpu_ranks.h"

namespace theseus::testing {

// Lets the other ranks get far ahead. A test that sleeps too briefly passes without showing anything, but never fails.
inline void come_late() { std::this_thread::sleep_for(std::chrono::milliseconds(200)); }

// What a program does at any time, such as loading the kernel of its next operator or freeing a tensor: waits for the
// device, and stops its other threads meanwhile.
inline void block_driver(int device) {
  const Result<void*> memory = driver().allocate(device, 1);
  ASSERT_TRUE(memory.ok()) << memory.status().message();
  EXPECT_OK(driver().release(device, *memory));
}

// Equal integers on a GPU.
class Integers {
 public:
  Integers(int device, size_t count, int32_t value)
      : host_(count, value), memory_(device, host_.data(), count * sizeof value) {}

  void* at() { return memory_.at(); }
  // An AllReduce in place.
  CollectiveCall sum(cuda::Stream stream = nullptr) {
    return {.send = at(), .recv = at(), .count = host_.size(), .type = DataType::Int32, .stream = stream};
  }
  int32_t value() {
    memory_.read(host_.data());
    EXPECT_EQ(host_, std::vector<int32_t>(host_.size(), host_[0]));
    return host_[0];
  }

 private:
  std::vector<int32_t> host_;
  GpuMemory memory_;
};

// In a process of in_processes(): its rank, on the GPU of that number.
inline Communicator* join_on_own_gpu(const UniqueId& id, int ranks, int rank) {
  EXPECT_OK(driver().set_current_device(rank));
  const Result<Communicator*> made = Communicator::init(id, ranks, rank, {});
  EXPECT_TRUE(made.ok()) << made.status().message();
  if (!made.ok()) _exit(1);
  return *made;
}

// What `work` queues on the stream, as a graph.
template <class Work>
std::shared_ptr<cuda::EmuGraph> captured(int device, cuda::Stream stream, const Work& work) {
  EXPECT_OK(emulator().begin_capture(device, stream));
  work();
  const Result<std::shared_ptr<cuda::EmuGraph>> graph = emulator().end_capture(device, stream);
  EXPECT_TRUE(graph.ok()) << graph.status().message();
  return graph.ok() ? *graph : std::make_shared<cuda::EmuGraph>(0, nullptr);
}

// A Broadcast from rank 0 to rank 1 whose chunks each have a connection of their own.
inline Plan broadcast_over(int connections) {
  Plan plan{.name = "wide",
            .collective = Collective::Broadcast,
            .ranks = 2,
            .chunks_per_block = connections,
            .rank_plans = {}};
  for (int rank = 0; rank < 2; ++rank) {
    RankPlan& part = plan.rank_plans.emplace_back();
    part.rank = rank;
    std::vector<Instruction>& instructions = part.thread_blocks.emplace_back().instructions;
    for (int16_t chunk = 0; chunk < static_cast<int16_t>(connections); ++chunk) {
      part.connections.push_back({1 - rank, rank == 0, 0, chunk});
      Instruction moving;
      moving.opcode = rank == 0 ? Opcode::Send : Opcode::Recv;
      (rank == 0 ? moving.send : moving.recv) = chunk;
      (rank == 0 ? moving.src : moving.dst) = {rank == 0 ? theseus::Buffer::Input : theseus::Buffer::Output, chunk};
      instructions.push_back(moving);
      if (rank != 0) continue;
      Instruction copy;
      copy.opcode = Opcode::Copy;
      copy.src = {theseus::Buffer::Input, chunk};
      copy.dst = {theseus::Buffer::Output, chunk};
      instructions.push_back(copy);
    }
  }
  return plan;
}

// Loads such a plan on this rank of two. Returns its call, in place.
inline CollectiveCall wide_broadcast(Communicator& communicator, Integers& data, cuda::Stream stream) {
  constexpr int kConnections = 50;
  const Result<LoadedPlan> loaded = communicator.load_plan(serialize(broadcast_over(kConnections)));
  EXPECT_TRUE(loaded.ok()) << loaded.status().message();
  CollectiveCall call = data.sum(stream);
  call.collective = Collective::Broadcast;
  call.plan = loaded.ok() ? loaded->id : 0;
  return call;
}

}  // namespace theseus::testing
