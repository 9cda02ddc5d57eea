#include "net_check/trial.h"

#include <sys/mman.h>

#include <algorithm>
#include <cmath>
#include <fstream>
#include <set>
#include <sstream>

#include "base/os/fd.h"
#include "drivers/nccl/overrides.h"

namespace theseus::net_check {
namespace {

// The sizes take NCCL through its protocols. They end early on a network on which a sum takes long enough to be timed.
constexpr size_t kSmallestBytes = 4 << 10, kSmallestTimedBytes = 256 << 10, kLargestBytes = 128 << 20, kGrowth = 8;
constexpr double kLongSumSeconds = 0.025;

// Fractions of NCCL's bandwidth. Slower detours could not help even a NIC at a tenth.
constexpr double kLeastDirect = 0.9, kLeastDetoured = 0.1;
constexpr size_t kFewestRounds = 3, kMostRounds = 20;
constexpr double kDetourSetUpSeconds = 10;

// A file in memory, to which NCCL writes because `setting` names it.
class Dump {
 public:
  Dump(const std::string& setting, int rank) {
    nccl::override_setting(setting, path_);
    nccl::override_setting(setting + "_RANK", std::to_string(rank));
  }
  std::string text() const {
    std::ostringstream all;
    all << std::ifstream(path_).rdbuf();
    return all.str();
  }

 private:
  const Fd file_{memfd_create("nccl-dump", MFD_CLOEXEC)};
  const std::string path_ = "/proc/self/fd/" + std::to_string(file_.get());
};

std::string attribute_in(const std::string& element, const std::string& name) {
  const size_t found = element.find(" " + name + "=\"");
  if (found == std::string::npos) return "";
  const size_t begin = found + name.size() + 3;
  return element.substr(begin, element.find('"', begin) - begin);
}

// NCCL writes each element of its topology on a line of its own.
std::string nics_in(const std::string& topology) {
  std::set<std::string> nics;
  std::istringstream lines(topology);
  for (std::string line; std::getline(lines, line);) {
    if (line.find("<net ") == std::string::npos || attribute_in(line, "net") == "0") continue;
    nics.insert(attribute_in(line, "name") + (attribute_in(line, "gdr") == "1" ? " (GPUDirect)" : ""));
  }
  std::string all;
  for (const std::string& nic : nics) all += (all.empty() ? "" : ", ") + nic;
  return all;
}

std::string percent(double fraction) { return std::to_string(std::lround(100 * fraction)) + " %"; }

}  // namespace

Trial::Trial(cuda::Driver& driver, RealComm::Place place, nccl::NetPlugin& plugin, nccl::NetSurvey survey)
    : place_(std::move(place)),
      plugin_(plugin),
      survey_(std::move(survey)),
      sums_(driver, place_.device, place_.rank) {}

CheckMessage Trial::run(const std::string& ids) {
  const Status status = try_all(ids);
  if (status.ok()) return {CheckMessage::Kind::Passed, measured_};
  return {is_unfit_ ? CheckMessage::Kind::Unfit : CheckMessage::Kind::Failed, stage_ + status.message()};
}

Status Trial::network_error() const {
  for (RealComm* const comm : {on_nccl_.load(), on_plugin_.load()}) {
    Status state = comm == nullptr ? Status() : comm->async_error();
    if (!state.ok() && state.code() != Code::InProgress) return state;
  }
  return {};
}

Status Trial::try_all(const std::string& ids) {
  THESEUS_TRY(connect(ids));
  THESEUS_TRY(grow_sums());
  const Result<double> direct = compare_speeds(kLeastDirect);
  if (!direct.ok()) return direct.status();
  stage_ = "on detours, ";
  const Result<bool> has_detours = await_detours();
  if (!has_detours.ok()) return has_detours.status();
  for (size_t bytes = kSmallestBytes; bytes <= largest_bytes_; bytes *= kGrowth) {
    THESEUS_TRY(compare_sums(bytes).status());
  }
  const Result<double> detoured = compare_speeds(kLeastDetoured);
  if (!detoured.ok()) return detoured.status();
  measured_ = " (at best " + percent(*direct) + " of NCCL's bandwidth, " +
              (*has_detours ? "and " + percent(*detoured) + " on detours)" : "but with no second path for detours)");
  return {};
}

Result<Trial::View> Trial::join(const std::string& id, const std::string& network, std::atomic<RealComm*>& comm) {
  const Dump topology("NCCL_TOPO_DUMP_FILE", place_.rank), graphs("NCCL_GRAPH_DUMP_FILE", place_.rank);
  RealComm::Place place = place_;
  if (!survey_.wraps) place.network.name = network;
  Result<std::unique_ptr<RealComm>> joined = RealComm::join(id, place, Deadline::never());
  if (!joined.ok()) return joined.status();
  comm = joined->release();
  return View{nics_in(topology.text()), graphs.text()};
}

Status Trial::connect(const std::string& ids) {
  stage_ = "on NCCL's transport, ";
  THESEUS_TRY(sums_.draw(kSmallestBytes));
  const Result<View> nccls = join(ids.substr(0, ids.size() / 2), survey_.network, on_nccl_);
  if (!nccls.ok()) return nccls.status();
  // NCCL connects at the first call.
  THESEUS_TRY(sums_.sum(*on_nccl_).status());
  stage_.clear();
  plugin_.wrap_connections(true);
  const Result<View> ours = join(ids.substr(ids.size() / 2), nccl::kPluginName, on_plugin_);
  if (!ours.ok()) return ours.status();
  if (const std::string obstacle = plugin_.obstacle(); !obstacle.empty()) return unfit(obstacle);
  if (nccls->nics.empty()) return Status::system("NCCL has not listed its NICs, which needs /proc");
  // A NIC may be down for a while, so these two are tried again.
  if (ours->nics != nccls->nics) return Status::usage("it finds " + ours->nics + ", where NCCL finds " + nccls->nics);
  if (ours->graphs != nccls->graphs) return Status::usage("NCCL builds other rings or trees over it");
  return {};
}

Result<double> Trial::compare_sums(size_t bytes) {
  THESEUS_TRY(sums_.draw(bytes));
  double shortest = HUGE_VAL;
  std::vector<std::vector<uint32_t>> results;
  for (RealComm* const comm : {on_nccl_.load(), on_plugin_.load()}) {
    const Result<double> seconds = sums_.sum(*comm);
    Result<std::vector<uint32_t>> result = seconds.ok() ? sums_.result() : seconds.status();
    if (!result.ok()) return result.status();
    shortest = std::min(shortest, *seconds);
    results.push_back(std::move(*result));
  }
  THESEUS_TRY(network_error());
  if (results[0] == results[1]) return shortest;
  const ptrdiff_t element = std::ranges::mismatch(results[0], results[1]).in1 - results[0].begin();
  return unfit("element " + std::to_string(element) + " of a sum of " + std::to_string(bytes) +
               " bytes differs from that over NCCL's transport");
}

Status Trial::grow_sums() {
  for (largest_bytes_ = kSmallestBytes;; largest_bytes_ *= kGrowth) {
    const Result<double> own = compare_sums(largest_bytes_);
    if (!own.ok() || largest_bytes_ >= kLargestBytes) return own.status();
    if (largest_bytes_ < kSmallestTimedBytes) continue;
    const Result<double> seconds = sums_.largest(*on_nccl_, *own);
    if (!seconds.ok() || *seconds >= kLongSumSeconds) return seconds.status();
  }
}

// The other paths connect in the background.
Result<bool> Trial::await_detours() {
  const uint64_t before = plugin_.detoured_bytes(), began = now_ns();
  const bool can_move = plugin_.force_detours();
  while (true) {
    THESEUS_TRY(compare_sums(largest_bytes_).status());
    const bool has_moved = !can_move || plugin_.detoured_bytes() - before >= largest_bytes_ / 4;
    const Result<double> waited =
        sums_.largest(*on_nccl_, has_moved ? 0 : 1e-9 * static_cast<double>(now_ns() - began));
    if (!waited.ok()) return waited.status();
    if (*waited == 0) break;
    if (*waited > kDetourSetUpSeconds) return Status::system("no other NIC has taken over any data");
  }
  const Result<double> any_has_moved = sums_.largest(*on_nccl_, can_move ? 1 : 0);
  if (!any_has_moved.ok()) return any_has_moved.status();
  return *any_has_moved > 0;
}

Result<double> Trial::time_sum(RealComm& comm) {
  const Result<double> own = sums_.sum(comm);
  return own.ok() ? sums_.largest(*on_nccl_, *own) : own;
}

// Other jobs' traffic must not fail the check, so the plugin's best time is set against NCCL's median.
Result<double> Trial::compare_speeds(double least) {
  std::vector<double> nccls;
  double best = HUGE_VAL, fraction = 0;
  while (nccls.size() < kMostRounds) {
    const Result<double> ours = time_sum(*on_plugin_);
    const Result<double> theirs = ours.ok() ? time_sum(*on_nccl_) : ours;
    if (!theirs.ok()) return theirs.status();
    best = std::min(best, *ours);
    nccls.insert(std::ranges::lower_bound(nccls, *theirs), *theirs);
    fraction = nccls[(nccls.size() - 1) / 2] / best;
    if (nccls.size() >= kFewestRounds && fraction >= least) return fraction;
  }
  return Status::system("it reaches only " + percent(fraction) + " of NCCL's bandwidth, and needs " + percent(least));
}

Status Trial::unfit(const std::string& why) {
  is_unfit_ = true;
  return Status::usage(why);
}

}  // namespace theseus::net_check
