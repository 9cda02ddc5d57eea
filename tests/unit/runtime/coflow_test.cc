// Which tag a request has: that of the thread that made it, when it made it.
#include "ranks/priority/coflow.h"

#include <gtest/gtest.h>
#include <unistd.h>

#include "rank_threads.h"
#include "runtime/impl.h"

namespace theseus {
namespace {

using testing::Ranks;
using testing::sum_of_ranks;
using enum CoflowType;

// Keys as they are, for the whole program.
const bool whole_keys = configure_coflows({1, 1, 1}, kMaxClasses, CoflowOrder::ByMicroBatch).ok();

// The key of the urgency that the communicator's connections got last.
uint64_t last_key(Communicator& communicator) {
  Communicator::Impl& impl = Communicator::Impl::of(communicator);
  const std::lock_guard lock(impl.queue.running());
  return impl.priority.urgency().key;
}

CollectiveCall barrier_like(int64_t& value) {
  CollectiveCall call;
  call.send = call.recv = &value;
  call.count = 1;
  call.type = DataType::Int64;
  return call;
}

// A tag on this thread for as long as it lives.
class Tagged {
 public:
  explicit Tagged(const CoflowTag& tag) : before_(exchange_coflow(tag)) {}
  ~Tagged() { exchange_coflow(before_); }
  Tagged(const Tagged&) = delete;
  Tagged& operator=(const Tagged&) = delete;

 private:
  CoflowTag before_;
};

TEST(Coflow, IsTheCallingThreads) {
  ASSERT_TRUE(whole_keys);
  Ranks ranks(3);
  ranks.run([](Communicator& communicator) {
    const CoflowTag own{.iteration = 5, .micro_batch = communicator.rank(), .layer = 2, .type = Ep};
    const Tagged tagged(own);
    EXPECT_EQ(sum_of_ranks(communicator), 6) << "ranks need not be tagged alike";
    EXPECT_EQ(last_key(communicator), coflow_key(own));
  });
}

// The work runs on another thread, when its caller has long gone on to other things.
TEST(Coflow, OfAsynchronousWorkIsThatOfItsCall) {
  Ranks ranks(2);
  ranks.run([](Communicator& communicator) {
    const CoflowTag first{.iteration = 1, .micro_batch = 3, .layer = 1, .type = Ep};
    int64_t value = 1;
    std::shared_ptr<Work> work;
    {
      const Tagged tagged(first);
      work = communicator.submit_async(barrier_like(value));
    }
    const Tagged later({.iteration = 9, .type = Dp});
    EXPECT_OK(work->wait(-1));
    EXPECT_EQ(last_key(communicator), coflow_key(first));
    EXPECT_OK(communicator.barrier_async()->wait(-1));
    EXPECT_EQ(last_key(communicator), coflow_key({.iteration = 9, .type = Dp}));
  });
}

// The caller waits for a group as a whole.
TEST(Coflow, OfAGroupIsItsMostUrgent) {
  Ranks ranks(2);
  ranks.run([](Communicator& communicator) {
    const CoflowTag urgent{.iteration = 2, .micro_batch = 0, .layer = 0, .type = Pp};
    int64_t value = 1, out = 1, in = 0;
    const int peer = 1 - communicator.rank();
    group_start();
    {
      const Tagged tagged({.iteration = 2, .layer = 0, .type = Dp});
      EXPECT_OK(communicator.submit(barrier_like(value)));
    }
    {
      const Tagged tagged(urgent);
      EXPECT_OK(communicator.send(&out, 1, DataType::Int64, peer));
      EXPECT_OK(communicator.recv(&in, 1, DataType::Int64, peer));
    }
    EXPECT_OK(group_end());
    EXPECT_EQ(last_key(communicator), coflow_key(urgent));
  });
}

TEST(Coflow, DefaultsToTheCommunicatorsType) {
  Ranks ranks(2);
  ranks.run([](Communicator& communicator) {
    EXPECT_OK(communicator.bind_coflow(Ep));
    const Tagged tagged({.iteration = 2, .micro_batch = 1});
    EXPECT_OK(communicator.barrier());
    EXPECT_EQ(last_key(communicator), coflow_key({.iteration = 2, .micro_batch = 1, .type = Ep}));
    const Tagged inner({.iteration = 2, .micro_batch = 1, .type = Pp});
    EXPECT_OK(communicator.barrier());
    EXPECT_EQ(last_key(communicator), coflow_key({.iteration = 2, .micro_batch = 1, .type = Pp}));
  });
}

TEST(Slack, ACallYieldsUntilItIsWaitedFor) {
  set_job_level(4, 6);
  ProgressThread queue;
  std::atomic<bool> may_end{true}, looked{false}, yielded{false}, yields_at_end{false};
  const auto call = [&] {
    looked = false;
    const std::shared_ptr<Work> work = queue.submit(
        [&] {
          yielded = thread_yields();
          looked = true;
          while (!may_end) usleep(100);
          yields_at_end = thread_yields();
          return Status();
        },
        5);
    while (!looked) usleep(100);
    return work;
  };
  // The first call shows the time alone. It is needed before it ends, so that no delay of this thread looks like slack.
  for (const useconds_t computes : {0, 500'000, 0}) {
    may_end = false;
    const std::shared_ptr<Work> work = call();
    usleep(computes);
    EXPECT_FALSE(work->done());
    may_end = true;
    EXPECT_OK(work->wait(-1));
  }
  EXPECT_TRUE(yielded) << "the call before it was not needed for half a second";
  EXPECT_FALSE(yields_at_end);
  EXPECT_EQ(Ranking().yielding(0).job_level, 0);
  EXPECT_LT(Ranking().yielding(0).mark.priority, Ranking().of(0).mark.priority);
  set_job_level(0, 1);
}

TEST(Coflow, RanksAsIfUntaggedWhileSuspended) {
  const Tagged tagged({.type = Ep});
  const CoflowTag urgent{.iteration = 7, .type = Ep}, data{.iteration = 7, .layer = 1, .type = Dp};
  const Ranking before;
  suspend_coflows(true);
  EXPECT_FALSE(before.current()) << "live connections must follow";
  EXPECT_EQ(urgency_of(urgent), Urgency{.job = urgency_of(data).job});
  EXPECT_EQ(urgency_of(data), urgency_of(urgent));
  set_job_level(1, 2);
  EXPECT_EQ(urgency_of(data).job_level, 1);
  EXPECT_EQ(urgency_of(data).mark.priority, 40);
  set_job_level(0, 1);
  suspend_coflows(false);
  EXPECT_LT(urgency_of(urgent).key, urgency_of(data).key);
  EXPECT_GT(urgency_of(urgent).mark.priority, urgency_of(data).mark.priority);
}

TEST(Coflow, MarksFollowTheJobsLevelAndShape) {
  const Tagged tagged({.type = Ep});  // from here on requests count as tagged
  const CoflowTag first{.iteration = 0, .micro_batch = 0, .type = Ep}, data{.iteration = 0, .layer = 1, .type = Dp};
  EXPECT_EQ(urgency_of(first).mark.priority, 40);
  EXPECT_EQ(urgency_of(data).mark.priority, 0);
  set_job_level(1, 2);
  EXPECT_EQ(urgency_of(data).job_level, 1);
  EXPECT_EQ(urgency_of(data).mark.priority, 24) << "the job's level goes before its coflows";
  set_job_level(0, 1);
  EXPECT_FALSE(configure_coflows({0, 1, 1}, 8, CoflowOrder::ByType).ok());
  EXPECT_FALSE(configure_coflows({1, 1, 1}, 9, CoflowOrder::ByType).ok());
  EXPECT_OK(configure_coflows({4, 2, 4}, 8, CoflowOrder::ByMicroBatch));
  EXPECT_GT(urgency_of(first).mark.priority, urgency_of({.iteration = 0, .micro_batch = 3, .type = Ep}).mark.priority);
  EXPECT_OK(configure_coflows({4, 2, 4}, 8, CoflowOrder::ByType));
  EXPECT_EQ(urgency_of(first), urgency_of({.iteration = 0, .micro_batch = 3, .type = Ep})) << "they share";
  EXPECT_GT(urgency_of(first).mark.priority, urgency_of(data).mark.priority);
  EXPECT_OK(configure_coflows({1, 1, 1}, 8, CoflowOrder::ByMicroBatch));
}

}  // namespace
}  // namespace theseus
