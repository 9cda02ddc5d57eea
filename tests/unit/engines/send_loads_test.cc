// A running plan tells its ports between hosts how it loads their rails.
#include <gtest/gtest.h>

#include <array>
#include <vector>

#include "engines/host/execution/execution.h"
#include "unit/transport/fake_world.h"

namespace theseus::send_loads_test {
namespace {

struct Rails final : PortSource {
  Result<SendPort*> send_port(int peer, int rail, int channel) override {
    return world.rank(0).send_port(peer, rail, channel);
  }
  Result<RecvPort*> recv_port(int peer, int rail, int channel) override {
    return world.rank(0).recv_port(peer, rail, channel);
  }

  testing::FakeWorld world{2};
};

// Starts a plan with so many sends on rail 0, and on two channels of rail 1. Returns the loads of these ports.
std::vector<float> loads_after(Rails& rails, const std::array<size_t, 3>& sends) {
  Plan plan;
  plan.collective = Collective::Broadcast;
  plan.ranks = 2;
  plan.chunks_per_block = 1;
  RankPlan& part = plan.rank_plans.emplace_back();
  part.connections = {{1, true, 0, 0}, {1, true, 1, 0}, {1, true, 1, 1}};
  Instruction send;
  send.opcode = Opcode::Send;
  send.src = {Buffer::Input, 0};
  send.send = -1;
  for (const size_t count : sends) {
    ++send.send;
    part.thread_blocks.emplace_back().instructions.assign(count, send);
  }
  const std::unique_ptr<Program> program = Program::build(plan, 0, rails).value();
  Binding binding;
  const float value = 0;
  binding.input = &value;
  binding.count = 1;
  Execution execution(*program);
  execution.start(binding);
  EXPECT_EQ(execution.advance(), Advance::Done);
  rails.world.run_for(5);
  std::vector<float> loads;
  for (const SendPort* port : program->send_ports()) loads.push_back(static_cast<const RailSendPort*>(port)->load());
  return loads;
}

TEST(SendLoads, AreThoseOfTheRailsUnderTheLatestPlan) {
  Rails rails;
  EXPECT_EQ(loads_after(rails, {4, 1, 1}), (std::vector<float>{1, 0.5, 0.5}));
  EXPECT_EQ(loads_after(rails, {2, 1, 1}), (std::vector<float>{1, 1, 1}));
}

}  // namespace
}  // namespace theseus::send_loads_test
