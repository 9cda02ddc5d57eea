// The ranks of a communicator as processes: fresh ones, since the library is inert in forked children.
#pragma once

#include <fcntl.h>
#include <gtest/gtest.h>
#include <spawn.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <csignal>
#include <cstdlib>
#include <functional>
#include <string>
#include <vector>

#include "rank_threads.h"

namespace theseus::testing {

inline std::string to_hex(const UniqueId& id) {
  std::string text;
  for (const char byte : id.bytes) {
    text += "0123456789abcdef"[static_cast<uint8_t>(byte) >> 4];
    text += "0123456789abcdef"[static_cast<uint8_t>(byte) & 15];
  }
  return text;
}

inline UniqueId from_hex(const std::string& text) {
  UniqueId id{};
  for (size_t i = 0; i < sizeof id.bytes; ++i)
    id.bytes[i] = static_cast<char>(std::stoi(text.substr(2 * i, 2), nullptr, 16));
  return id;
}

// The ends of a pipe that all ranks of in_processes() inherit.
inline constexpr int kArrivalsReadFd = 200;
inline constexpr int kArrivalsWriteFd = 201;

// Starts the running test again in a process of its own, as `rank`.
inline pid_t spawn_rank(const UniqueId& id, int rank, const std::array<int, 2>& arrivals) {
  const ::testing::TestInfo& test = *::testing::UnitTest::GetInstance()->current_test_info();
  std::string filter = std::string("--gtest_filter=") + test.test_suite_name() + "." + test.name();
  std::string program = "/proc/self/exe", brief = "--gtest_brief=1";
  std::string rank_variable = "RANK_OF_TEST=" + std::to_string(rank), id_variable = "ID_OF_TEST=" + to_hex(id);
  std::string no_report = "--gtest_output=";  // under GTEST_OUTPUT, all ranks would write the same file
  char* arguments[] = {program.data(), filter.data(), brief.data(), no_report.data(), nullptr};
  std::vector<char*> environment{rank_variable.data(), id_variable.data()};
  for (char** variable = environ; *variable != nullptr; ++variable) environment.push_back(*variable);
  environment.push_back(nullptr);
  pid_t process = -1;
  posix_spawn_file_actions_t actions;
  posix_spawn_file_actions_init(&actions);
  posix_spawn_file_actions_adddup2(&actions, arrivals[0], kArrivalsReadFd);
  posix_spawn_file_actions_adddup2(&actions, arrivals[1], kArrivalsWriteFd);
  EXPECT_EQ(posix_spawn(&process, program.c_str(), &actions, nullptr, arguments, environment.data()), 0);
  posix_spawn_file_actions_destroy(&actions);
  return process;
}

// Every rank of in_processes() calls this. `victim` is killed once all others have come here; they do not wait for it.
inline void kill_when_all_arrive(int victim, int rank, int ranks) {
  char byte = 0;
  if (rank != victim) {
    EXPECT_EQ(write(kArrivalsWriteFd, &byte, 1), 1);
    return;
  }
  close(kArrivalsWriteFd);  // so that the read ends if all others die first
  for (int arrived = 1; arrived < ranks; ++arrived) {
    if (read(kArrivalsReadFd, &byte, 1) != 1) _exit(1);
  }
  (void)raise(SIGKILL);
}

// Runs body(id, rank) in one process per rank, and expects each to succeed, except that `killed`, if given, kills
// itself.
inline void in_processes(int ranks, const std::function<void(const UniqueId&, int)>& body, int killed = -1) {
  const char* const id_of_test = std::getenv("ID_OF_TEST");
  if (const char* rank = std::getenv("RANK_OF_TEST"); rank != nullptr && id_of_test != nullptr) {
    body(from_hex(id_of_test), std::atoi(rank));
    return;
  }
  const UniqueId id = fresh_id();
  std::vector<pid_t> processes;
  std::array<int, 2> arrivals{};
  ASSERT_EQ(pipe2(arrivals.data(), O_CLOEXEC), 0);
  for (int rank = 0; rank < ranks; ++rank) processes.push_back(spawn_rank(id, rank, arrivals));
  for (const int end : arrivals) close(end);
  for (int rank = 0; rank < ranks; ++rank) {
    int status = -1;
    EXPECT_EQ(waitpid(processes[static_cast<size_t>(rank)], &status, 0), processes[static_cast<size_t>(rank)]);
    if (rank == killed) {
      EXPECT_TRUE(WIFSIGNALED(status));
    } else {
      EXPECT_TRUE(WIFEXITED(status) && WEXITSTATUS(status) == 0) << "rank " << rank << " ended with " << status;
    }
  }
}

}  // namespace theseus::testing
