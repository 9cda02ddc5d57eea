// theseus-net-check: one rank of the net plugin's check. engines/nccl/network/check_message.h has its protocol.
#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <array>
#include <cstdlib>
#include <fstream>
#include <thread>

#include "base/env.h"
#include "base/notice.h"
#include "drivers/nccl/overrides.h"
#include "drivers/nccl/plugin_library.h"
#include "engines/nccl/verdict.h"
#include "net_check/trial.h"

namespace theseus::net_check {
namespace {

using Kind = CheckMessage::Kind;

std::atomic<Trial*> running_trial{nullptr};

void tell_parent(const CheckMessage& message) {
  const std::string bytes = message.encode();
  (void)send(STDIN_FILENO, bytes.data(), bytes.size(), MSG_NOSIGNAL);
}

// The job's settings stay, except those for its agents, files and ports, and those that would bypass the NICs.
void isolate(const char* library, const char* job) {
  const std::pair<const char*, const char*> values[] = {
      {"THESEUS_NCCL", library},     {"THESEUS_JOB_ID", job},      {"THESEUS_AGENT", "off"},
      {"NCCL_COMM_BLOCKING", "1"},   {"NCCL_RAS_ENABLE", "0"},     {"NCCL_PROFILER_PLUGIN", "none"},
      {"NCCL_TUNER_PLUGIN", "none"}, {"NCCL_ALGO", "Ring"},        {"NCCL_MNNVL_ENABLE", "0"},
      {"NCCL_NVLS_ENABLE", "0"},     {"NCCL_COLLNET_ENABLE", "0"},
  };
  for (const auto& [name, value] : values) setenv(name, value, /*replace=*/1);
  if (!nccl::setting_of_nccl("NCCL_DEBUG_FILE").empty()) setenv("NCCL_DEBUG_FILE", "/dev/null", /*replace=*/1);
  nccl::override_setting("NCCL_COMM_ID", std::nullopt);
  reload_settings();
}

Result<int> select_gpu(cuda::Driver* driver, const std::string& uuid) {
  for (int device = 0; driver != nullptr && device < driver->device_count(); ++device) {
    const Result<cuda::DeviceInfo> info = driver->device_info(device);
    if (!info.ok() || uuid_of(*info) != uuid) continue;
    THESEUS_TRY(driver->set_current_device(device));
    return device;
  }
  return Status::usage("a child process does not see the rank's GPU: has the program changed CUDA_VISIBLE_DEVICES?");
}

Result<std::string> exchange_ids(int rank) {
  if (rank == 0) {
    const Result<std::string> first = RealComm::create_id(), second = RealComm::create_id();
    THESEUS_TRY(first.status());
    THESEUS_TRY(second.status());
    tell_parent({Kind::Ids, *first + *second});
  }
  std::array<char, CheckMessage::kMostBytes> bytes{};
  const ssize_t got = recv(STDIN_FILENO, bytes.data(), bytes.size(), 0);
  if (got <= 0) return Status::remote("the rank has given up the check");
  return CheckMessage::decode({bytes.data(), static_cast<size_t>(got)}).text;
}

Result<CheckMessage> check(const std::string& gpu, int rank, int ranks) {
  const Result<cuda::Driver*> driver = cuda::driver();
  const Result<int> device = driver.ok() ? select_gpu(*driver, gpu) : driver.status();
  THESEUS_TRY(device.status());
  THESEUS_TRY(nccl::Library::get().status());
  THESEUS_TRY(nccl::NetPlugin::get().status());
  nccl::NetPlugin& plugin = **nccl::NetPlugin::get();
  const Result<nccl::NetSurvey> survey = plugin.survey(nccl::Library::get()->version());
  THESEUS_TRY(survey.status());
  plugin.install(*survey);
  const Result<std::string> ids = exchange_ids(rank);
  THESEUS_TRY(ids.status());
  running_trial = new Trial(**driver, {ranks, rank, *device, nullptr}, plugin, *survey);
  return running_trial.load()->run(*ids);
}

// The other ranks may still need this one's connections after its outcome.
void watch_until_parent_closes() {
  constexpr int kPollMilliseconds = 100;
  Status error;
  for (pollfd parent{STDIN_FILENO, POLLRDHUP, 0}; poll(&parent, 1, kPollMilliseconds) <= 0;) {
    if (!error.ok() || running_trial == nullptr) continue;
    error = running_trial.load()->network_error();
    if (!error.ok()) tell_parent({Kind::Failed, error.message()});
  }
}

// NCCL would do that when its communicators are destroyed.
void remove_shared_memory() {
  std::ifstream maps("/proc/self/maps");
  for (std::string line; std::getline(maps, line);) {
    if (const size_t path = line.find("/dev/shm/nccl-"); path != std::string::npos) unlink(&line[path]);
  }
}

int number_in(const char* text) { return static_cast<int>(std::strtol(text, nullptr, 10)); }

}  // namespace
}  // namespace theseus::net_check

int main(int count, char** words) {
  using namespace theseus::net_check;
  if (count != 6) {
    theseus::tell_user("a job's ranks start this program themselves: use `theseus run -- CMD`");
    return 2;
  }
  isolate(words[1], words[5]);
  std::thread([words] {
    const auto outcome = check(words[2], number_in(words[3]), number_in(words[4]));
    tell_parent(outcome.ok() ? *outcome : theseus::CheckMessage{Kind::Failed, outcome.status().message()});
  }).detach();
  watch_until_parent_closes();
  remove_shared_memory();
  _exit(0);
}
