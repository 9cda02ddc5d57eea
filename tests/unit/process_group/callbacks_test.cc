#include "process_group/callbacks.h"

#include <gtest/gtest.h>

#include <future>
#include <numeric>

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
