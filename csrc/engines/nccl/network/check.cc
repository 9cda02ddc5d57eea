#include "engines/nccl/network/check.h"

#include <unistd.h>

#include <algorithm>
#include <future>
#include <map>
#include <mutex>
#include <set>
#include <thread>

#include "base/hash.h"
#include "base/notice.h"
#include "base/os/hanging_disk.h"
#include "base/os/thread.h"
#include "base/settings/file.h"
#include "drivers/cuda/real/program_gpus.h"
#include "drivers/nccl/launcher_rank.h"
#include "drivers/nccl/library.h"
#include "engines/nccl/library_choice.h"
#include "engines/nccl/network/check_process.h"
#include "engines/nccl/real_comm.h"
#include "engines/nccl/verdict.h"

namespace theseus {
namespace {

using CheckKind = CheckMessage::Kind;

constexpr double kNetCheckSeconds = 90;
constexpr auto kDiskPatience = std::chrono::seconds(2);

bool concerns_network(std::string_view name) {
  constexpr std::string_view kPrefixes[] = {
      "NCCL_IB_", "NCCL_NET",    "NCCL_SOCKET_", "NCCL_CROSS_NIC", "NCCL_PROTO", "NCCL_DMABUF_", "NCCL_CUMEM",
      "NCCL_GDR", "THESEUS_IB_", "THESEUS_NIC",  "THESEUS_NET",    "OFI_NCCL_",  "FI_"};
  return std::ranges::any_of(kPrefixes, [name](std::string_view prefix) { return name.starts_with(prefix); });
}

// NCCL copies its settings files into the environment when it starts, which must not change the result.
std::string network_settings() {
  std::vector<std::string> warnings;
  SettingsFileValues values = read_settings_files(warnings);
  for (char** entry = environ; *entry != nullptr; ++entry) {
    const std::string_view text = *entry;
    values[std::string(text.substr(0, text.find('=')))] = text.substr(text.find('=') + 1);
  }
  std::string all;
  for (const auto& [name, value] : values) {
    if (concerns_network(name)) all.append(name).append("=").append(value).append("\n");
  }
  return all;
}

// The verdict for one GPU: on disk, and in memory in case that cannot be written.
class NetVerdict {
 public:
  NetVerdict(cuda::DeviceInfo gpu, const nccl::NetSurvey& survey) : gpu_(std::move(gpu)) {
    static const auto& setup =
        *new std::string(std::to_string(nccl::Library::get()->version()) + build_id() +
                         build_id_at(*nccl::NetPlugin::get()) + survey.network + survey.hardware + network_settings());
    path_ = verdict_folder() + "/" + uuid_of(gpu_) + "-net-" + std::to_string(hash_bytes(setup.data(), setup.size()));
  }

  // Running: there is none.
  CheckMessage read() const {
    if (remember_pass(false)) return {CheckKind::Passed};
    const std::optional<CheckVerdict> found =
        unless_disk_hangs([*this] { return read_verdict(gpu_, path_); }, kDiskPatience).value_or(std::nullopt);
    if (!found.has_value()) return {};
    if (remember_pass(found->passed)) return {CheckKind::Passed};
    return {CheckKind::Unfit, found->reason + " (in an earlier job; delete " + path_ + " to check again)"};
  }

  void write(const CheckMessage& outcome) const {
    const bool passed = outcome.kind == CheckKind::Passed;
    remember_pass(passed);
    const CheckVerdict verdict{
        cuda::ProgramsGpus::get().driver_version(), build_id(), {uuid_of(gpu_)}, passed, outcome.text};
    const Status stored = unless_disk_hangs([*this, verdict] { return write_verdict(path_, verdict); }, kDiskPatience)
                              .value_or(Status::system(verdict_folder() + " does not answer"));
    if (stored.ok() || !nccl::is_first_rank_of_launcher()) return;
    warn_user("the next job will check the net plugin again: " + stored.message() +
              "; name another folder in THESEUS_CHECK_DIR");
  }

 private:
  // Returns whether one is remembered.
  bool remember_pass(bool passed) const {
    static auto& mutex = *new std::mutex;
    static auto& paths = *new std::set<std::string>;
    const std::lock_guard lock(mutex);
    if (passed) paths.insert(path_);
    return paths.contains(path_);
  }

  cuda::DeviceInfo gpu_;
  std::string path_;
};

// Communicators that start together check one after the other, since each check takes a GPU's memory and times its
// NICs. The smallest id goes first, so that all ranks come to choose the same.
class CheckTurn {
 public:
  CheckTurn(const cuda::DeviceInfo& gpu, const CommId& id) : gpu_(uuid_of(gpu)), id_(id.to_string()) {
    const std::lock_guard lock(mutex());
    queues()[gpu_].waiting.insert(id_);
  }
  ~CheckTurn() {
    release();
    const std::lock_guard lock(mutex());
    std::multiset<std::string>& waiting = queues()[gpu_].waiting;
    waiting.erase(waiting.find(id_));
  }
  CheckTurn(const CheckTurn&) = delete;
  CheckTurn& operator=(const CheckTurn&) = delete;

  // Ranks of one communicator may share a GPU.
  bool take() {
    const std::lock_guard lock(mutex());
    Queue& queue = queues()[gpu_];
    if (queue.holders == 0) queue.holder = *queue.waiting.begin();
    is_held_ = queue.holder == id_;
    queue.holders += is_held_ ? 1 : 0;
    return is_held_;
  }
  void release() {
    const std::lock_guard lock(mutex());
    queues()[gpu_].holders -= std::exchange(is_held_, false) ? 1 : 0;
  }

 private:
  struct Queue {
    std::multiset<std::string> waiting;
    std::string holder;
    int holders = 0;
  };
  static std::mutex& mutex() {
    static auto& own = *new std::mutex;
    return own;
  }
  static std::map<std::string, Queue>& queues() {
    static auto& by_gpu = *new std::map<std::string, Queue>;
    return by_gpu;
  }

  const std::string gpu_, id_;
  bool is_held_ = false;
};

// One rank's part. `all_` has every rank's latest message.
class NetCheck {
 public:
  NetCheck(RankControl& control, const Team& team, const Deadline& deadline)
      : control_(control), team_(team), deadline_(deadline), group_(check_group(host_numbers(team.peers), team.rank)) {}

  Result<CheckMessage> run(const cuda::DeviceInfo& gpu, const NetVerdict& verdict) {
    THESEUS_TRY(share(verdict.read()));
    if (is_open()) THESEUS_TRY(await_turn(gpu, verdict));
    if (!is_open()) return outcome();
    if (team_.rank == 0) tell_user("checking the net plugin on these GPUs and NICs; later jobs use the verdict");
    if (!group_has_passed()) start_process(gpu);
    THESEUS_TRY(share(next_message(team_.rank == group_[0] ? kNetCheckSeconds : 0)));
    if (process_.has_value() && is_open()) process_->send(message_of(group_[0]));
    // The others' processes may hang when one fails, so the ranks keep each other informed.
    for (double seconds = 1; is_open(); seconds *= 2) THESEUS_TRY(share(next_message(seconds)));
    const CheckMessage& own = message_of(team_.rank);
    if (process_.has_value() && (group_has_passed() || own.kind == CheckKind::Unfit)) verdict.write(own);
    return outcome();
  }

 private:
  const CheckMessage& message_of(int rank) const { return all_[static_cast<size_t>(rank)]; }
  bool any_is(CheckKind kind) const { return std::ranges::count(all_, kind, &CheckMessage::kind) > 0; }
  bool is_open() const {
    return !any_is(CheckKind::Failed) && !any_is(CheckKind::Unfit) &&
           (any_is(CheckKind::Running) || any_is(CheckKind::Ids));
  }
  bool group_has_passed() const {
    return std::ranges::all_of(group_, [this](int rank) { return message_of(rank).kind == CheckKind::Passed; });
  }

  Status share(const CheckMessage& own) {
    const Result<std::vector<std::string>> messages = control_.exchange(own.encode(), deadline_);
    if (!messages.ok()) return messages.status();
    all_.clear();
    for (const std::string& each : *messages) all_.push_back(CheckMessage::decode(each));
    return {};
  }

  // A rank holds its GPU only for one exchange, unless all do. The check before may have left a verdict.
  Status await_turn(const cuda::DeviceInfo& gpu, const NetVerdict& verdict) {
    constexpr auto kPause = std::chrono::milliseconds(100);
    const Deadline patience = deadline_.at_most(deadline_.remaining() / 2);
    for (auto& turn = turn_.emplace(gpu, team_.id);; std::this_thread::sleep_for(kPause)) {
      const CheckMessage busy = patience.expired()
                                    ? CheckMessage{CheckKind::Failed, "other communicators' checks have kept its GPU"}
                                    : CheckMessage{CheckKind::Busy};
      THESEUS_TRY(share(turn.take() ? verdict.read() : busy));
      if (!any_is(CheckKind::Busy) || any_is(CheckKind::Failed) || any_is(CheckKind::Unfit)) return {};
      turn.release();
    }
  }

  // The communicator itself must still be created in time.
  void start_process(const cuda::DeviceInfo& gpu) {
    seconds_ = std::min(kNetCheckSeconds, deadline_.remaining() / 2);
    limit_ = deadline_.at_most(seconds_);
    const ptrdiff_t place = std::ranges::find(group_, team_.rank) - group_.begin();
    process_.emplace(std::vector{nccl::Library::get()->path(), uuid_of(gpu), std::to_string(place),
                                 std::to_string(group_.size()), "check-" + derive_id(team_.id, "check").to_string()});
  }

  CheckMessage next_message(double seconds) {
    if (!process_.has_value()) return {CheckKind::Passed};
    CheckMessage message = process_->receive(limit_.at_most(seconds));
    if (message.kind != CheckKind::Running || !limit_.expired()) return message;
    return {CheckKind::Failed, "it has not ended within " + std::to_string(static_cast<int>(seconds_)) + " s"};
  }

  CheckMessage outcome() const {
    for (const CheckKind kind : {CheckKind::Unfit, CheckKind::Failed}) {
      const auto found = std::ranges::find(all_, kind, &CheckMessage::kind);
      if (found == all_.end()) continue;
      const std::string where = rank_and_host(team_.peers, static_cast<size_t>(found - all_.begin()));
      return {kind, "the net plugin's check has failed for " + where + ": " + found->text};
    }
    const auto measured = std::ranges::find_if(all_, [](const CheckMessage& each) { return !each.text.empty(); });
    return measured == all_.end() ? all_[0] : *measured;
  }

  RankControl& control_;
  const Team& team_;
  const Deadline deadline_;
  const std::vector<int> group_;
  std::vector<CheckMessage> all_;
  std::optional<CheckTurn> turn_;  // outlasts the process
  std::optional<CheckProcess> process_;
  double seconds_ = 0;  // that the process has
  Deadline limit_ = Deadline::never();
};

}  // namespace

std::vector<int> check_group(std::span<const int> hosts, int rank) {
  const int last_pair = (std::ranges::max(hosts) + 1) / 2 - 1;
  const auto pair_of = [&](int member) { return std::min(hosts[static_cast<size_t>(member)] / 2, last_pair); };
  std::vector<int> group;
  for (int other = 0; other < std::ssize(hosts); ++other) {
    if (pair_of(other) == pair_of(rank)) group.push_back(other);
  }
  return group;
}

Result<CheckMessage> check_net_plugin(RankControl& control, const Team& team, const cuda::DeviceInfo& gpu,
                                      const nccl::NetSurvey& survey, const Deadline& deadline) {
  return NetCheck(control, team, deadline).run(gpu, NetVerdict(gpu, survey));
}

}  // namespace theseus
