// Rank 0 sends garbage, cut and oversized bytes into the exchanges of load_plan, split and grow; rank 1 makes the call.
#include <gtest/gtest.h>

#include "base/wire.h"
#include "bootstrap/control/control_plane.h"
#include "compiler/algorithms/registry.h"
#include "compiler/compile.h"
#include "malformed.h"
#include "rank_threads.h"

namespace theseus::exchanges_malformed_test {
namespace {

using Call = std::function<Status(Communicator&)>;

std::vector<std::string> variants_of(const std::string& valid) {
  std::vector<std::string> variants = testing::malformed_variants(valid, 50);
  for (std::string& bytes : variants) bytes.resize(std::min(bytes.size(), kMaxGatherBlob));
  return variants;
}

class MalformedExchange : public ::testing::Test {
 protected:
  struct Outcome {
    Status status;     // of rank 1's call
    std::string sent;  // by rank 1, in the last exchange
  };

  Outcome answer(const Call& call, const std::vector<std::string>& blobs) {
    Outcome outcome;
    ranks_.run([&](Communicator& own) {
      if (own.rank() == 1) {
        outcome.status = call(own);
        return;
      }
      for (const std::string& blob : blobs) outcome.sent = own.exchange(blob).value()[1];
    });
    return outcome;
  }

  // A refused exchange leaves the communicator usable.
  void TearDown() override {
    ranks_.run([](Communicator& own) { EXPECT_EQ(testing::sum_of_ranks(own), testing::sum_up_to(2)); });
  }

  testing::Ranks ranks_{2};
};

Call load_ring() {
  const Topology topology = single_host(2);
  const Plan plan = compile(build("ring", Collective::AllReduce, topology).value(), topology).value();
  return [file = serialize(plan)](Communicator& own) { return own.load_plan(file).status(); };
}

Call split_by(int color) {
  return [color](Communicator& own) {
    const Result<Communicator*> child = own.split(color, 0, nullptr);
    if (!child.ok() || *child == nullptr) return child.status();
    EXPECT_EQ((*child)->ranks(), 1);
    return Communicator::destroy(*child);
  };
}

Status grow_without_id(Communicator& own) { return own.grow(3, nullptr, nullptr).status(); }

std::string verdict(Code code, const std::string& reason) {
  return WireWriter().number(static_cast<int32_t>(code)).number(uint32_t{0}).text(reason).take();
}

TEST_F(MalformedExchange, LoadPlanRefusesEveryOtherOffer) {
  const Call load = load_ring();
  const std::string offer = answer(load, {""}).sent;
  for (const std::string& bytes : variants_of(offer)) {
    if (bytes == offer) continue;
    const Status status = answer(load, {bytes}).status;
    ASSERT_TRUE(status.code() == Code::InvalidUsage || status.code() == Code::InvalidArgument) << status.message();
    ASSERT_TRUE(status.message().starts_with("load_plan: rank 0 ")) << status.message();
  }
}

TEST_F(MalformedExchange, LoadPlanAcceptsOnlyAWellFormedApproval) {
  const Call load = load_ring();
  const std::string offer = answer(load, {""}).sent;
  const std::string approval = verdict(Code::Success, "");
  EXPECT_OK(answer(load, {offer, approval}).status);
  EXPECT_EQ(answer(load, {offer, verdict(Code::InProgress, "wait")}).status.code(), Code::InternalError);
  for (const std::string& valid : {approval, verdict(Code::InvalidArgument, "a wrong plan")}) {
    for (std::string bytes : variants_of(valid)) {
      const Status status = answer(load, {offer, bytes}).status;
      for (size_t flag = 4; flag < 8 && flag < bytes.size(); ++flag) bytes[flag] &= ~1;  // either value is valid
      ASSERT_EQ(status.ok(), bytes == approval) << status.message();
      ASSERT_TRUE(status.code() >= Code::Success && status.code() <= Code::Timeout);
      ASSERT_TRUE(status.ok() || status.message().starts_with("load_plan, rank 0: ")) << status.message();
    }
  }
}

TEST_F(MalformedExchange, SplitAcceptsAnyColorAndKeyAndNothingElse) {
  const std::string valid = answer(split_by(1000), {""}).sent;
  const std::string tag = valid.substr(0, valid.size() - 2 * sizeof(int) - sizeof(uint8_t));
  for (const int color : {7, -1}) {
    for (const std::string& bytes : variants_of(valid)) {
      const Status status = answer(split_by(color), {bytes}).status;
      const bool well_formed = bytes.size() == valid.size() && bytes.starts_with(tag);
      ASSERT_EQ(status.code(), well_formed ? Code::Success : Code::InvalidUsage) << status.message();
    }
  }
}

TEST_F(MalformedExchange, GrowTakesNoIdFromMalformedBytes) {
  const std::string short_id = WireWriter().text("too short for an id").text("").take();
  for (const std::string& bytes : variants_of(short_id)) {
    ASSERT_EQ(answer(grow_without_id, {bytes}).status.message(), "rank 0 is in another call than grow");
  }
}

TEST_F(MalformedExchange, SplitAndGrowDoNotMistakeEachOther) {
  ranks_.run([](Communicator& own) {
    const Status status = own.rank() == 0 ? split_by(0)(own) : grow_without_id(own);
    EXPECT_EQ(status.message(),
              own.rank() == 0 ? "rank 1 is in another call than split" : "rank 0 is in another call than grow");
  });
}

}  // namespace
}  // namespace theseus::exchanges_malformed_test
