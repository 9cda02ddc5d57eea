#include "hot_swap/job_name.h"

#include <algorithm>
#include <mutex>
#include <tuple>

#include "base/env.h"
#include "base/notice.h"
#include "base/os/per_process.h"
#include "hot_swap/succession.h"

namespace theseus {
namespace {

struct OwnJobName {
  std::mutex mutex;
  JobName name;
};

OwnJobName& own_job_name() {
  return per_process([] { return new OwnJobName; });
}

bool is_drawn(const std::string& name, const std::string& prefix, size_t digits) {
  return name.size() == prefix.size() + digits && name.starts_with(prefix) &&
         name.find_first_not_of("0123456789abcdef", prefix.size()) == std::string::npos;
}

}  // namespace

bool is_name_of_run(const std::string& name) { return is_drawn(name, "job-auto-", 8); }

bool is_given_name(const std::string& name) {
  return !name.empty() && !is_name_of_run(name) && (name == settings::job_id() || !is_drawn(name, "", 32));
}

void describe_job(Peer& self) {
  self.job_setting = settings::job_id();
  self.job = job_name_of_process().text;
  self.job_has_begun = !self.job.empty();
  if (self.job.empty()) self.job = settings::job_id();
  // The replicas of a reconfigured group are one job, however their launchers have named them.
  self.job_is_given = is_given_name(self.job) && !has_lineages();
}

// Ranks that have no communicator yet begin one job, even if each host has named it differently.
bool links_jobs(std::span<const Peer> peers) {
  // Some of a job's ranks may have taken another name in an earlier communicator.
  const auto is_alike = [&](const Peer& peer) {
    return !peer.job_setting.empty() && peer.job_setting == peers[0].job_setting;
  };
  if (std::ranges::all_of(peers, is_alike)) return false;
  const auto named = std::ranges::find_if(peers, &Peer::job_is_given);
  if (named == peers.end() || std::ranges::none_of(peers, &Peer::job_has_begun)) return false;
  return std::ranges::any_of(
      peers, [&](const Peer& peer) { return peer.job != named->job && (peer.job_is_given || peer.job_has_begun); });
}

void tell_of_linked_jobs(const std::string& own, const std::string& other) {
  static std::once_flag told;
  std::call_once(told, tell_user,
                 "job '" + own + "' shares a communicator with job '" + other +
                     "'. Each keeps its own agents, so that communicator has failover, but no healed or tuned "
                     "schedules; if they are one job, give all ranks the same THESEUS_JOB_ID");
}

JobName job_name_of_process() {
  const std::lock_guard lock(own_job_name().mutex);
  return own_job_name().name;
}

void assume_job_name(const JobName& name) {
  const std::lock_guard lock(own_job_name().mutex);
  if (own_job_name().name.text.empty()) own_job_name().name = name;
}

JobName merge_job_name(const JobName& name) {
  const auto key = [](const JobName& each) { return std::tie(each.generated, each.since_ns, each.text); };
  const std::lock_guard lock(own_job_name().mutex);
  JobName& own = own_job_name().name;
  if (!name.text.empty() && (own.text.empty() || key(name) < key(own))) own = name;
  return own;
}

bool is_first_of_its_job(std::span<const Peer> peers, int rank) {
  return rank == 0 ||
         std::ranges::find(peers, peers[static_cast<size_t>(rank)].job, &Peer::job) - peers.begin() == rank;
}

}  // namespace theseus
