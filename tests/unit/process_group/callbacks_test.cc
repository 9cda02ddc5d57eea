#include "process_group/callbacks.h"

#include <gtest/gtest.h>

#include <future>
#include <numeric>
#include <thread>

namespace theseus::pg {
namespace {

TEST(Callbacks, RunInOrder) {
  const auto callbacks = std::make_shared<Callbacks>();
  std::vector<int> ran;
  for (int i = 0; i < 1000; ++i) callbacks->run_later([&ran, i] { ran.push_back(i); }, false);
  callbacks->drain(-1);
  std::vector<int> expected(1000);
  std::iota(expected.begin(), expected.end(), 0);
  EXPECT_EQ(ran, expected);
  callbacks->close();
}

TEST(Callbacks, ASlowOneIsNotOvertaken) {
  const auto callbacks = std::make_shared<Callbacks>();
  std::atomic<bool> first_done{false};
  bool in_order = false;
  const auto sleep = [&] {
    std::this_thread::sleep_for(std::chrono::duration<double>(5 * Callbacks::kBlockedSeconds));
    first_done = true;
  };
  callbacks->run_later(sleep, false);
  callbacks->run_later([&] { in_order = first_done; }, false);
  callbacks->drain(-1);
  EXPECT_TRUE(in_order);
  callbacks->close();
}

TEST(Callbacks, OneMayWaitForALaterOne) {
  for (const bool nested : {true, false}) {
    const auto callbacks = std::make_shared<Callbacks>();
    std::promise<int> later;
    int seen = 0;
    callbacks->run_later([&] { seen = later.get_future().get(); }, false);
    callbacks->run_later([&] { later.set_value(5); }, nested);
    callbacks->drain(-1);
    EXPECT_EQ(seen, 5);
    callbacks->close();
  }
}

}  // namespace
}  // namespace theseus::pg
