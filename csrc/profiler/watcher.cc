#include "profiler/watcher.h"

#include <dlfcn.h>
#include <unistd.h>

#include <cstdlib>
#include <deque>
#include <map>
#include <utility>

#include "base/env.h"
#include "base/notice.h"
#include "base/os/fork.h"
#include "bootstrap/process_server.h"
#include "drivers/cuda/real/program_gpus.h"
#include "drivers/nccl/stamp_guard.h"
#include "hot_swap/job_log.h"
#include "profiler/chain.h"
#include "profiler/event_mask.h"
#include "profiler/meeting.h"
#include "profiler/own_rails.h"
#include "profiler/site_profiler.h"
#include "profiler/socket_meter.h"
#include "profiler/step_meter.h"

namespace theseus::profiler {
namespace {

constexpr uint64_t kSecond = 1'000'000'000;
constexpr double kWatchSeconds = 0.02;  // the monitor's shortest window
// After the proxy's last operation, the kernel may still be sending.
constexpr uint64_t kLingerNs = kSecond;
constexpr uint64_t kScanNs = kSecond;
constexpr uint64_t kRetiredNs = 10 * kSecond;
constexpr uint64_t kSocketsCarryNs = 10 * kSecond;
// A period times only so many steps.
constexpr int kStepsInPeriod = 512;
constexpr uint64_t kPeriodNs = kSecond / 10;

// Of the calling thread's GPU; empty if it has none.
std::string pci_address_of_gpu() {
  const int device = cuda::ProgramsGpus::get().current_device();
  void* const driver = device < 0 ? nullptr : dlopen("libcuda.so.1", RTLD_NOW | RTLD_NOLOAD);
  if (driver == nullptr) return "";
  const auto ask = reinterpret_cast<int (*)(char*, int, int)>(dlsym(driver, "cuDeviceGetPCIBusId"));
  std::array<char, 32> address{};
  const bool told = ask != nullptr && ask(address.data(), address.size() - 1, device) == 0;
  dlclose(driver);
  return told ? address.data() : "";
}

bool may_time_kernels() {
  if (settings::profiler_kernels() != "auto") return settings::profiler_kernels() == "on";
  const char* const process = std::getenv("_THESEUS_ANNOUNCES_CAPTURES");  // theseus_common/captures.py
  return process != nullptr && process == std::to_string(getpid());
}

void obey_guard(nccl::StampOrder order) {
  EventMask& mask = EventMask::instance();
  order == nccl::StampOrder::End ? mask.stop_timing() : mask.pause_timing(order == nccl::StampOrder::Pause);
  if (Chain* const chain = Chain::in_use) chain->publish();
}

// Only the watch thread uses it.
class Watcher {
 public:
  static Watcher& instance() {
    static auto& watcher = *new Watcher;
    return watcher;
  }

  std::optional<uint32_t> add(const Identity& identity, int* mask, std::string gpu) {
    counts_flows_ = !net_plugin_counts_flows();  // it may begin with any communicator
    if (entries_.size() == kSlots) {
      if (!std::exchange(was_full_, true))
        warn_user("the profiler watches only " + std::to_string(kSlots) + " communicators of a process at a time");
      return std::nullopt;
    }
    while (entries_.contains(++last_slot_ % kSlots)) {
    }
    const uint32_t slot = last_slot_ % kSlots;
    Entry& entry = entries_[slot];
    entry.watched = std::make_unique<Watched>(identity, clocks_[gpu]);
    entry.mask = mask;
    entry.since_ns = now_ns();
    if (!knows_communicators()) entry.meeting = Meeting::start(identity);
    if (gpu_.empty()) gpu_ = std::move(gpu);
    begin_period(entry.since_ns);
    if (!may_time_kernels_) EventMask::instance().stop_timing();
    const bool is_guarded = nccl::stamps_need_guard(identity.version) && nccl::GuardedCreation::is_going_on();
    if (is_guarded && EventMask::instance().times_kernels()) nccl::guard_stamps(obey_guard);
    EventMask::instance().add(mask, identity.version, identity.hosts, is_guarded);
    watched_by_slot[slot] = entry.watched.get();
    return slot;
  }

  void remove(uint32_t slot) {
    collect_calls(now_ns());
    auto node = entries_.extract(slot);
    if (node.empty()) return;
    watched_by_slot[slot] = nullptr;
    EventMask::instance().remove(node.mapped().mask);
    if (node.mapped().meeting != nullptr) node.mapped().meeting->stop();
    node.mapped().watched->leave_call_page();
    retired_.emplace_back(now_ns(), std::move(node.mapped().watched));
  }

 private:
  struct Entry {
    std::unique_ptr<Watched> watched;
    int* mask = nullptr;
    uint64_t since_ns = 0;
    std::shared_ptr<Meeting> meeting;  // null beneath a communicator of this library
    HostsByRank hosts;
    std::vector<std::pair<uint64_t, int64_t>> counted;  // by link: the bytes and the time of its steps
  };

  Watcher() {
    step_quota = kStepsInPeriod;
    (*ProcessServer::get())->loop().add_timer(kWatchSeconds, [this] { tick(); });
  }

  void tick() {
    const uint64_t now = now_ns();
    while (!retired_.empty() && now > retired_.front().first + kRetiredNs) retired_.pop_front();
    bool working = false;
    for (auto& [slot, entry] : entries_) working = entry.watched->show_wait(now, moved_) || working;
    collect_calls(now);
    if (working) worked_at_ = now;
    if (now > std::max(worked_at_, sockets_.backlogged_at()) + kLingerNs) return steps_.pause();
    if (counts_flows_) count_flows(now);
    if (now >= period_ends_) begin_period(now);
  }

  void collect_calls(uint64_t now) {
    std::vector<TimedCall> ended;
    for (auto& [slot, entry] : entries_) entry.watched->kernels().collect(now, ended);
    add_call_times(ended);
  }

  void count_flows(uint64_t now) {
    const bool reads_sockets = source_ != "steps";
    if (now > scanned_at_ + kScanNs) {
      scanned_at_ = now;
      if (reads_sockets) sockets_.scan();
      if (source_ != "sockets") steps_.choose_nics(gpu_);
      for (auto& [slot, entry] : entries_) find_hosts(entry);
    }
    if (reads_sockets) sockets_.sample();
    if (!samples_steps(now)) return steps_.pause();
    StepSample sample;
    for (auto& [slot, entry] : entries_) add_steps(now, entry, sample);
    steps_.count(now, std::move(sample));
  }

  // The traffic on an RDMA port may be another job's.
  bool samples_steps(uint64_t now) const { return steps_.has_nics() && !sockets_carry(now); }
  bool sockets_carry(uint64_t now) const {
    return sockets_.backlogged_at() != 0 && now <= sockets_.backlogged_at() + kSocketsCarryNs;
  }

  static void find_hosts(Entry& entry) {
    if (!entry.hosts.empty() || entry.watched->links().empty()) return;
    const Identity& own = entry.watched->identity();
    entry.hosts = entry.meeting ? entry.meeting->hosts() : hosts_of_communicator(own.rank, own.ranks, entry.since_ns);
  }

  static void add_steps(uint64_t now, Entry& entry, StepSample& sample) {
    const std::vector<const Link*>& links = entry.watched->links();
    entry.counted.resize(links.size());
    for (size_t index = 0; index < links.size(); ++index) {
      const Link& link = *links[index];
      auto& [bytes, busy] = entry.counted[index];
      const int64_t more_time = link.steps.busy_ns(now) - busy;
      if (more_time <= 0) continue;
      const uint64_t more_bytes = link.steps.bytes() - bytes;
      bytes += more_bytes;
      busy += more_time;
      if (entry.hosts.empty()) continue;
      StepTotals& totals = sample[entry.hosts[static_cast<size_t>(link.peer)]];
      totals.bytes += more_bytes;
      totals.busy_ns = std::max(totals.busy_ns, static_cast<uint64_t>(more_time));
    }
  }

  void begin_period(uint64_t now) {
    period_ends_ = now + kPeriodNs;
    moved_ = sockets_.moved() + steps_.moved();
    if (!counts_flows_) {
      for (const FlowSnapshot& flow : snapshot_flows()) moved_ += flow.acknowledged;
    }
    // Also before a NIC is chosen, since a graph keeps the mask of its capture.
    const bool wants_steps = counts_flows_ && source_ != "sockets" && steps_.has_candidates() && !sockets_carry(now);
    const int left = step_quota.exchange(kStepsInPeriod);
    EventMask::instance().begin_period(wants_steps, kStepsInPeriod - left);
  }

  const std::string source_ = settings::profiler_flows();
  const bool may_time_kernels_ = may_time_kernels();
  bool counts_flows_ = true;
  std::map<uint32_t, Entry> entries_;  // by slot
  uint32_t last_slot_ = 0;
  bool was_full_ = false;
  std::deque<std::pair<uint64_t, std::unique_ptr<Watched>>> retired_;  // with the time of their end
  std::string gpu_;
  std::map<std::string, GpuClock> clocks_;  // by the GPU
  SocketMeter sockets_;
  StepMeter steps_{"/sys", source_ == "steps"};
  uint64_t moved_ = 0;
  uint64_t worked_at_ = 0;
  uint64_t scanned_at_ = 0;
  uint64_t period_ends_ = 0;
};

}  // namespace

std::optional<uint32_t> watch(const Identity& identity, int* mask) {
  if (identity.ranks < 2 || !JobLog::wanted() || !settings::job_log().empty()) return std::nullopt;
  forbid_restart_after_fork("the profiler plugin");
  const Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) {
    warn_user("the profiler cannot start: " + server.status().message());
    return std::nullopt;
  }
  std::optional<uint32_t> slot;
  const std::string gpu = pci_address_of_gpu();
  (*server)->loop().run([&] { slot = Watcher::instance().add(identity, mask, gpu); });
  return slot;
}

void unwatch(uint32_t slot) {
  const Result<ProcessServer*> server = ProcessServer::get();
  if (server.ok()) (*server)->loop().run([slot] { Watcher::instance().remove(slot); });
}

}  // namespace theseus::profiler
