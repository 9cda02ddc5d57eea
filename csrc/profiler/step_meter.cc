#include "profiler/step_meter.h"

#include <algorithm>

#include "base/hash.h"
#include "bootstrap/interfaces.h"
#include "profiler/own_rails.h"

namespace theseus::profiler {
namespace {

constexpr uint64_t kSampleLastsNs = 5'000'000'000;
constexpr uint64_t kPeriodAfterPauseNs = 20'000'000;
// A NIC is in use once it has sent this much between two choices, and this part of what the busiest has sent.
constexpr uint64_t kLeastUseBytes = 32 << 10;
constexpr uint64_t kLeastUsePart = 100;
constexpr uint64_t kLeastSampleBytes = 32 << 10;

// A few small steps take the network's latency, and would make a healthy NIC seem slow. Steps that last for much of the
// period are held up, however small they are.
bool shows_speed(const StepSample& sample, uint64_t period_ns) {
  return std::ranges::any_of(sample, [period_ns](const auto& each) {
    return each.second.bytes >= kLeastSampleBytes || each.second.busy_ns >= period_ns / 2;
  });
}

// For a port that this library's transport cannot use, such as EFA's, and that no rank has therefore described.
NicId id_of_other_port(const std::string& host, const std::string& port) {
  const std::string name = host + "/" + port;
  return hash_bytes(name.data(), name.size()) & kNicIdMask;
}

auto rail_of(const std::vector<RailDescription>& rails, const CountedNic& nic) {
  return std::ranges::find_if(
      rails, [&](const RailDescription& rail) { return rail.name == nic.name || rail.name == nic.interface; });
}

// Adds a port to the rails if it is missing. The agents' probes reach its host over the first rail.
int place_among(std::vector<RailDescription>& rails, const CountedNic& nic) {
  const auto place = static_cast<uint32_t>(rail_of(rails, nic) - rails.cbegin());
  if (place == rails.size()) {
    rails.push_back({id_of_other_port(host_identity(), nic.name), nic.name, rails.front().address, 0, false, place});
    describe_rails(rails);
  }
  return static_cast<int>(place);
}

}  // namespace

StepMeter::StepMeter(std::filesystem::path sysfs, bool interfaces) : sysfs_(std::move(sysfs)) {
  for (const CountedNic& nic : counted_nics(sysfs_)) {
    if (nic.rdma || interfaces) nics_.push_back({nic, nic.sent()});
  }
}

void StepMeter::choose_nics(const std::string& gpu) {
  std::vector<RailDescription> rails = nics_.empty() ? std::vector<RailDescription>() : own_rails();
  if (rails.empty()) return;
  std::vector<uint64_t> growth;
  for (Nic& nic : nics_) {
    const uint64_t sent = nic.counted.sent();
    growth.push_back(sent - std::min(sent, std::exchange(nic.sent_at_choice, sent)));
  }
  const uint64_t least = std::max(kLeastUseBytes, std::ranges::max(growth) / kLeastUsePart);
  // A backup is another rank's NIC, so the rank's own come first.
  std::map<std::pair<bool, size_t>, std::vector<Nic*>> by_preference;
  for (size_t index = 0; index < nics_.size(); ++index) {
    Nic& nic = nics_[index];
    const auto rail = rail_of(rails, nic.counted);
    nic.in_use = nic.in_use || (growth[index] >= least && (nic.counted.rdma || rail != rails.cend()));
    if (!nic.in_use) continue;
    by_preference[{rail == rails.cend() || !rail->backup, nearness(nic.counted, sysfs_, gpu)}].push_back(&nic);
  }
  if (by_preference.empty()) return;
  if (by_preference.rbegin()->second != chosen_) pause();
  chosen_ = by_preference.rbegin()->second;
  for (Nic* nic : chosen_) {
    const int rail = place_among(rails, nic->counted);
    if (std::exchange(nic->rail, rail) != rail) nic->flows.clear();
  }
}

FlowCounters& StepMeter::flow_of(Nic& nic, const KnownHost& host) {
  FlowCounters*& flow = nic.flows[&host];
  if (flow != nullptr) return *flow;
  NicId peer = nic_with_name(host, nic.counted.name);
  if (peer == 0) peer = nic_with_name(host, nic.counted.interface);
  if (peer == 0) peer = id_of_other_port(host.identity, nic.counted.name);
  flow = &flow_counters(host.identity, nic.rail, host.name, peer);
  return *flow;
}

void StepMeter::count(uint64_t now, StepSample sample) {
  std::vector<double> carried;
  double all_carried = 0;
  for (Nic* nic : chosen_) {
    const uint64_t sent = nic->counted.sent();
    all_carried += carried.emplace_back(sent - std::min(sent, std::exchange(nic->sent, sent)));
  }
  uint64_t before = std::exchange(counted_at_, now);
  if (before == 0) {
    // A short burst after a long computation ends a pause, and is all that there is to see.
    before = now - std::min(now, kPeriodAfterPauseNs);
    all_carried = 0;
    if (!shows_speed(sample, now - before)) return;
  }
  if (now <= before) return;
  moved_ += static_cast<uint64_t>(all_carried);
  const bool is_fresh = shows_speed(sample, now - before);
  if (is_fresh) {
    sample_ = std::move(sample);
    sampled_at_ = now;
  }
  if (now > sampled_at_ + kSampleLastsNs) return;
  double sampled = 0;
  for (const auto& [host, steps] : sample_) sampled += static_cast<double>(steps.bytes);
  // The sample stands for all that the NICs have carried. Scaling its bytes and its time alike keeps its speed.
  const double whole = std::max(is_fresh ? 1.0 : 0.0, sampled > 0 ? all_carried / sampled : 0.0);
  for (const auto& [host, steps] : sample_) {
    const auto busy = static_cast<double>(std::max<uint64_t>(steps.busy_ns, 1));
    const double scale = std::min(whole, static_cast<double>(now - before) / busy);
    for (size_t index = 0; index < chosen_.size(); ++index) {
      const double share = all_carried > 0 ? carried[index] / all_carried : 1.0 / static_cast<double>(chosen_.size());
      const auto bytes = static_cast<uint64_t>(share * scale * static_cast<double>(steps.bytes));
      FlowCounters& flow = flow_of(*chosen_[index], *host);
      flow.bytes += bytes;
      flow.acknowledged += bytes;
      flow.backlogged_bytes += bytes;
      flow.add_backlog(now - static_cast<uint64_t>(scale * busy), now);
    }
  }
}

}  // namespace theseus::profiler
