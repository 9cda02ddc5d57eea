#include "transport/rail/egress.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <vector>

#include "priority/ageing.h"

namespace theseus {
namespace {

constexpr uint64_t kMillisecond = 1'000'000;
constexpr uint64_t kStart = 1'000'000 * kMillisecond;

Urgency urgency(uint32_t job, int level, uint64_t key) {
  Urgency made;
  made.job = job;
  made.job_level = level;
  made.key = key;
  return made;
}

const Urgency kUrgent = urgency(7, 0, coflow_key({.type = CoflowType::Ep}));
const Urgency kPatient = urgency(7, 0, coflow_key({.type = CoflowType::Dp}));
constexpr uint64_t kChunk = 2 * kMillisecond;  // what one takes
const uint64_t kLongestHold = longest_hold_ns(kPatient.key, kChunk);

// A job of a higher level goes first, inside a job the lower key; jobs of one level share, whatever their keys.
TEST(Egress, LevelsOrderJobsAndKeysOrderCoflowsOfOne) {
  EXPECT_TRUE(goes_before(urgency(1, 2, 900), urgency(2, 1, 0)));
  EXPECT_TRUE(goes_before(urgency(1, 1, 3), urgency(1, 1, 4)));
  EXPECT_FALSE(goes_before(urgency(1, 1, 4), urgency(1, 1, 3)));
  EXPECT_FALSE(goes_before(urgency(1, 1, 3), urgency(2, 1, 4)));
  EXPECT_FALSE(goes_before(urgency(2, 1, 4), urgency(1, 1, 3)));
  EXPECT_FALSE(goes_before(kUrgent, kUrgent));
}

TEST(Egress, LessUrgentTrafficYieldsWhileUrgentTrafficWaits) {
  EgressRail rail{};
  EgressTurn first, second, equal;
  first.take_part(&rail, kUrgent);
  second.take_part(&rail, kPatient);
  equal.take_part(&rail, urgency(8, 0, 900));
  EXPECT_TRUE(second.may_go(kStart, kChunk)) << "nobody waits";
  first.wait(kStart);
  EXPECT_FALSE(second.may_go(kStart, kChunk));
  EXPECT_TRUE(second.held());
  EXPECT_TRUE(equal.may_go(kStart, kChunk)) << "another job of the same level shares";
  second.wait(kStart);
  EXPECT_TRUE(first.may_go(kStart, kChunk)) << "who is held holds nobody who goes before";
  EXPECT_GT(second.recheck_ns(), kStart);
  EXPECT_LE(second.recheck_ns(), kStart + kMillisecond);
  first.leave();
  EXPECT_TRUE(second.may_go(second.recheck_ns(), kChunk));
  EXPECT_FALSE(second.held());
}

// What waits may become more urgent, or less, while it does.
TEST(Egress, FollowsAChangeOfLevel) {
  EgressRail rail{};
  EgressTurn ours, other;
  ours.take_part(&rail, urgency(1, 0, 5));
  other.take_part(&rail, urgency(2, 3, 5));
  other.wait(kStart);
  EXPECT_FALSE(ours.may_go(kStart, kChunk));
  ours.take_part(&rail, urgency(1, 4, 5));
  EXPECT_TRUE(ours.may_go(kStart, kChunk));
  ours.wait(kStart);
  EXPECT_FALSE(other.may_go(kStart, kChunk));
}

// A process that was killed while something of it waited says nothing any more, and that is all.
TEST(Egress, ADeadProcessDelaysOthersForAtMostALease) {
  EgressRail rail{};
  alignas(EgressTurn) unsigned char memory[sizeof(EgressTurn)];
  auto* const dead = new (memory) EgressTurn;  // never destroyed
  dead->take_part(&rail, kUrgent);
  dead->wait(kStart);
  EgressTurn alive;
  alive.take_part(&rail, kPatient);
  uint64_t now = kStart;
  while (!alive.may_go(now, kChunk)) now = alive.recheck_ns();
  EXPECT_LE(now, kStart + EgressRail::kLeaseNs + kMillisecond);
}

// More die than there are places: those of the living are found all the same.
TEST(Egress, PlacesOfTheDeadAreUsedAgain) {
  EgressRail rail{};
  constexpr size_t kDead = 300;
  std::vector<std::aligned_storage_t<sizeof(EgressTurn), alignof(EgressTurn)>> memory(kDead);
  uint64_t now = kStart;
  for (auto& each : memory) {
    auto* const dead = new (&each) EgressTurn;
    dead->take_part(&rail, kPatient);
    dead->wait(now);
    now += EgressRail::kLeaseNs / 16;
  }
  EgressTurn urgent, patient;
  urgent.take_part(&rail, kUrgent);
  patient.take_part(&rail, kPatient);
  urgent.wait(now);
  EXPECT_FALSE(patient.may_go(now, kChunk));
}

// A sender that hung for longer than its lease does not overwrite the entry that another has taken meanwhile.
TEST(Egress, ALatecomerFindsAnotherPlace) {
  EgressRail rail{};
  EgressTurn late, other, patient;
  late.take_part(&rail, kUrgent);
  patient.take_part(&rail, kPatient);
  late.wait(kStart);
  const uint64_t later = kStart + 10 * EgressRail::kLeaseNs;
  other.take_part(&rail, kPatient);
  other.wait(later);  // takes the first place
  EXPECT_TRUE(patient.may_go(later, kChunk));
  late.wait(later);
  EXPECT_FALSE(patient.may_go(later, kChunk));
  late.leave();
  EXPECT_TRUE(patient.may_go(later + kMillisecond, kChunk));
}

struct Share {
  uint64_t chunks = 0;
  uint64_t longest_pause = 0;
};

// `waiting` send over a rail that something urgent waits for all the time; what each gets in `duration`.
std::vector<Share> starve(int waiting, uint64_t duration) {
  EgressRail rail{};
  EgressTurn urgent;
  urgent.take_part(&rail, kUrgent);
  std::vector<EgressTurn> turns(static_cast<size_t>(waiting));
  std::vector<Share> shares(turns.size());
  std::vector<uint64_t> last(turns.size(), kStart);
  for (EgressTurn& turn : turns) turn.take_part(&rail, kPatient);
  for (uint64_t now = kStart; now < kStart + duration; now += kMillisecond / 5) {
    urgent.wait(now);
    for (size_t i = 0; i < turns.size(); ++i) {
      if (!turns[i].may_go(now, kChunk)) continue;
      turns[i].went(now);
      ++shares[i].chunks;
      shares[i].longest_pause = std::max(shares[i].longest_pause, now - last[i]);
      last[i] = now;
    }
  }
  return shares;
}

// A preempted sender sends a chunk now and then. Many together send at most one in a gap, and each gets its share.
TEST(Egress, AgeingPreventsStarvation) {
  constexpr uint64_t kDuration = 10'000 * kMillisecond;
  const Share alone = starve(1, kDuration)[0];
  const auto most = static_cast<double>(kDuration / kLongestHold);
  EXPECT_NEAR(static_cast<double>(alone.chunks), most, most / 20);
  EXPECT_LE(alone.longest_pause, kLongestHold + 2 * kMillisecond);
  uint64_t all = 0;
  for (const Share& share : starve(8, kDuration)) {
    EXPECT_GT(share.chunks, kDuration / kLongestHold / 16);
    all += share.chunks;
  }
  EXPECT_LE(all, 2 * kDuration / kLongestHold + 1);
}

// A chunk that is owed is not lost because the rail was busy just then.
TEST(Egress, AgedChunksWaitForTheRail) {
  EgressRail rail{};
  EgressTurn urgent, patient;
  urgent.take_part(&rail, kUrgent);
  patient.take_part(&rail, kPatient);
  uint64_t now = kStart;
  const auto held_until = [&](uint64_t end) {
    for (; now < end; now += kMillisecond) {
      urgent.wait(now);
      if (patient.may_go(now, kChunk)) return false;
    }
    return true;
  };
  EXPECT_FALSE(held_until(kStart + 2 * kLongestHold));
  now += 5 * kMillisecond;
  EXPECT_TRUE(patient.may_go(now, kChunk));
  patient.went(now);
  EXPECT_TRUE(held_until(now + kLongestHold / 2)) << "one chunk, not more";
}

}  // namespace
}  // namespace theseus
