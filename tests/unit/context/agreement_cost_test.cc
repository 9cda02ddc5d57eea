// What an agreement costs at a size that no machine at hand has: the machines that run in a job, over messages whose
// costs are given.
#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <cstdint>
#include <queue>
#include <string>
#include <utility>
#include <vector>

#include "context/agreement.h"
#include "context/digest.h"

namespace theseus::agreement_cost_test {
namespace {

// Seconds.
struct AgreementCosts {
  double local_message = 0;   // from sent to there, inside a host
  double remote_message = 0;  // between hosts
  double receiving = 0;       // a rank is busy with a message that came
  double sending = 0;         // a rank is busy with a message that goes; they go one after another
};

struct AgreementShape {
  int ranks = 1;
  int ranks_per_host = 1;    // consecutive ranks; the last host may have fewer
  bool changes = false;      // something is to be installed, so there is a second round
  double spread = 0;         // seconds over which ranks get there by themselves, evenly, in no particular order
  bool one_arrives = false;  // only one does (the last rank of the last host), the others are elsewhere
};

struct AgreementRun {
  double latency = 0;        // seconds from the first rank that begins until the last has decided
  double wait = 0;           // seconds that the last rank to get there would wait without a lag
  double mean_messages = 0;  // sent and received, a rank
  uint64_t most_messages = 0;
  uint64_t messages = 0;         // sent by all
  uint64_t remote_messages = 0;  // of them between hosts
};

// All hold the same: something new, or nothing at all.
class SameHoldings : public Holdings {
 public:
  explicit SameHoldings(bool changes) : changes_(changes) {}
  Offer offer() override {
    Offer offer;
    if (!changes_) return offer;
    offer.log_id = offer.position = 1;
    offer.loaded.set(0);
    return offer;
  }
  Confirmation decode(const Offer&) override { return {1, 1, true, -1}; }

 private:
  const bool changes_;
};

// A message that comes to a rank, or (from < 0) its program that does.
struct Arrival {
  double at = 0;
  uint64_t number = 0;
  int from = -1;
  int to = 0;
  std::string bytes;
  bool operator<(const Arrival& other) const { return at != other.at ? at > other.at : number > other.number; }
};

class Cluster {
 public:
  Cluster(const AgreementShape& shape, const AgreementCosts& costs)
      : shape_(shape), costs_(costs), holdings_(shape.changes), free_at_(static_cast<size_t>(shape.ranks)) {
    std::vector<int> hosts;
    for (int rank = 0; rank < shape.ranks; ++rank) hosts.push_back(host_of(rank));
    std::vector<AgreementTree> trees = agreement_trees(hosts);
    for (int rank = 0; rank < shape.ranks; ++rank) {
      machines_.emplace_back(rank, shape.ranks, std::move(trees[static_cast<size_t>(rank)]), holdings_);
    }
    handled_.resize(machines_.size());
    for (int rank = 0; rank < shape.ranks; ++rank) {
      if (!shape.one_arrives || rank == shape.ranks - 1) arrive(rank, shape.spread * place_of(rank));
    }
  }

  AgreementRun run() {
    while (!arrivals_.empty()) {
      Arrival next = std::move(const_cast<Arrival&>(arrivals_.top()));
      arrivals_.pop();
      handle(next);
    }
    AgreementRun result;
    result.latency = last_decided_ - first_begun_;
    result.wait = std::max(0.0, last_decided_ - last_arrived_);
    uint64_t all = 0;
    for (const uint64_t handled : handled_) {
      all += handled;
      result.most_messages = std::max(result.most_messages, handled);
    }
    result.mean_messages = static_cast<double>(all) / static_cast<double>(handled_.size());
    result.messages = all / 2;
    result.remote_messages = remote_;
    return result;
  }

 private:
  int host_of(int rank) const { return rank / shape_.ranks_per_host; }
  // 0 to 1, by rank, in no particular order.
  static double place_of(int rank) {
    return static_cast<double>(Digest().add(static_cast<uint64_t>(rank)).value() >> 11) * 0x1p-53;
  }
  void arrive(int rank, double at) {
    first_begun_ = arrivals_.empty() ? at : std::min(first_begun_, at);
    last_arrived_ = std::max(last_arrived_, at);
    arrivals_.push({at, sent_++, -1, rank, {}});
  }

  void handle(const Arrival& arrival) {
    const auto rank = static_cast<size_t>(arrival.to);
    Agreement& machine = machines_[rank];
    double now = arrival.from < 0 ? arrival.at : std::max(arrival.at, free_at_[rank]) + costs_.receiving;
    const bool was_decided = machine.agreements() > 0;
    std::vector<AgreementMessage> messages;
    if (arrival.from < 0) {
      messages = machine.reach(1);
    } else {
      ++handled_[rank];
      // The machines are honest, so none of them refuses.
      messages = std::move(machine.receive(arrival.from, arrival.bytes).value());
    }
    for (AgreementMessage& message : messages) {
      now = std::max(now, free_at_[rank]) + costs_.sending;
      ++handled_[rank];
      const bool is_local = host_of(arrival.to) == host_of(message.to);
      remote_ += is_local ? 0 : 1;
      const double at = now + (is_local ? costs_.local_message : costs_.remote_message);
      arrivals_.push({at, sent_++, arrival.to, message.to, std::move(message.bytes)});
    }
    free_at_[rank] = std::max(free_at_[rank], now);
    if (!was_decided && machine.agreements() > 0) last_decided_ = std::max(last_decided_, now);
  }

  const AgreementShape shape_;
  const AgreementCosts costs_;
  SameHoldings holdings_;
  std::vector<Agreement> machines_;
  std::vector<double> free_at_;
  std::vector<uint64_t> handled_;
  std::priority_queue<Arrival> arrivals_;
  uint64_t sent_ = 0;
  uint64_t remote_ = 0;
  double first_begun_ = 0;
  double last_arrived_ = 0;
  double last_decided_ = 0;
};

AgreementRun run(const AgreementShape& shape, const AgreementCosts& costs) { return Cluster(shape, costs).run(); }

// Two ranks, by hand: offers up and the candidate down; votes and the verdict where something changes.
TEST(AgreementCost, CountsTwoRanks) {
  AgreementShape shape;
  shape.ranks = 2;
  const AgreementCosts costs{.local_message = 1, .remote_message = 10, .receiving = 0, .sending = 0};
  EXPECT_EQ(run(shape, costs).latency, 20);
  EXPECT_EQ(run(shape, costs).remote_messages, 3u);  // rank 0 says that it has begun
  shape.ranks_per_host = 2;
  EXPECT_EQ(run(shape, costs).latency, 2);
  EXPECT_EQ(run(shape, costs).remote_messages, 0u);
  shape.changes = true;
  EXPECT_EQ(run(shape, costs).latency, 4);
  EXPECT_EQ(run(shape, costs).messages, 5u);
}

TEST(AgreementCost, CountsWorkOfRanks) {
  AgreementShape shape;
  shape.ranks = 2;
  // Rank 0 sends that it has begun, takes offers, sends the candidate, which rank 1 takes.
  const AgreementCosts costs{.local_message = 0, .remote_message = 0, .receiving = 3, .sending = 5};
  EXPECT_EQ(run(shape, costs).latency, 5 + 3 + 5 + 3);
}

// Messages a rank, and time, grow with the logarithm of the ranks, whichever rank arrives first.
TEST(AgreementCost, GrowsWithTheLogarithm) {
  const AgreementCosts costs{.local_message = 2e-6, .remote_message = 30e-6, .receiving = 2e-6, .sending = 2e-6};
  for (const int hosts : {1, 2, 3, 16, 100, 512}) {
    for (const bool changes : {false, true}) {
      for (const bool one_arrives : {false, true}) {
        AgreementShape shape;
        shape.ranks = hosts * 8;
        shape.ranks_per_host = 8;
        shape.changes = changes;
        shape.one_arrives = one_arrives;
        shape.spread = 1e-4;
        const AgreementRun one = run(shape, costs);
        const int depth = 3 + std::bit_width(static_cast<unsigned>(hosts - 1));
        EXPECT_LE(one.most_messages, static_cast<uint64_t>((changes ? 6 : 4) * (depth + 1)));
        EXPECT_LE(one.remote_messages, static_cast<uint64_t>((changes ? 6 : 4) * (hosts - 1)));
        EXPECT_LE(one.mean_messages, 12);
        EXPECT_LE(one.latency, shape.spread + 6 * depth * 60e-6);
        EXPECT_GT(one.latency, 0);
      }
    }
  }
}

}  // namespace
}  // namespace theseus::agreement_cost_test
