// The end of a process waits for background work that must not be cut short.
#include "base/os/exit.h"

#include <gtest/gtest.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <cstdlib>
#include <thread>

namespace theseus::exit_test {
namespace {

constexpr int kCutShort = 3;
std::atomic<bool> working{false};

void fail_if_working() {
  if (working) _exit(kCutShort);
}

// Returns when a thread works, which it does until after the process has begun to end.
void begin_work(bool registers_destructor) {
  std::thread([=] {
    const ExitDelay delay;
    if (registers_destructor) std::atexit(fail_if_working);
    working = true;
    while (ExitDelay().granted()) std::this_thread::yield();
    std::this_thread::sleep_for(std::chrono::milliseconds(20));
    working = false;
  }).detach();
  while (!working) std::this_thread::yield();
}

TEST(Exit, WaitsBeforeItDestroysWhatTheWorkItselfMade) {
  GTEST_FLAG_SET(death_test_style, "threadsafe");
  const auto program = [] {
    begin_work(/*registers_destructor=*/true);
    std::exit(0);
  };
  EXPECT_EXIT(program(), ::testing::ExitedWithCode(0), "");
}

TEST(Exit, WaitsOnAnyThread) {
  GTEST_FLAG_SET(death_test_style, "threadsafe");
  const auto program = [] {
    std::atexit(fail_if_working);
    begin_work(/*registers_destructor=*/false);
    std::thread([] { std::exit(0); }).join();
  };
  EXPECT_EXIT(program(), ::testing::ExitedWithCode(0), "");
}

}  // namespace
}  // namespace theseus::exit_test
