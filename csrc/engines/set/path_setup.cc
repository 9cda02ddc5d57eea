#include "engines/set/path_setup.h"

#include <algorithm>
#include <mutex>
#include <set>

#include "base/notice.h"
#include "bootstrap/interfaces.h"
#include "engines/device_driver.h"
#include "ranks/peer_monitor.h"
#include "transport/process_nics.h"
#include "transport/rail_map.h"

namespace theseus {
namespace {

Status check_same_device_kind(const Team& team) {
  for (size_t other = 0; other < team.peers.size(); ++other) {
    const std::string& own = team.peers[static_cast<size_t>(team.rank)].device;
    if (team.peers[other].device == own) continue;
    return Status::usage("rank " + std::to_string(other) + " works on " + team.peers[other].device + ", rank " +
                         std::to_string(team.rank) + " on " + own +
                         ": THESEUS_DEVICE must be the same on all ranks, and so must host_memory");
  }
  return {};
}

// `can_fetch`: "0" or "1", by rank.
void tell_of_refused_fetch(const std::vector<Peer>& peers, const std::vector<std::string>& can_fetch) {
  if (!std::ranges::all_of(peers, [](const Peer& peer) { return peer.cross_memory && peer.device == "host"; })) return;
  static std::once_flag told;
  std::call_once(told, tell_user,
                 "large messages inside a host are copied twice, because rank " +
                     std::to_string(std::ranges::find(can_fetch, "0") - can_fetch.begin()) +
                     " may not read its peers' memory with process_vm_readv (ptrace rights, seccomp or pid "
                     "namespaces); THESEUS_CMA=0 silences this");
}

class PathSetup {
 public:
  PathSetup(Team& team, const SharedParts& shared, const CommConfig& config, const Deadline& deadline)
      : team_(team), shared_(shared), config_(config), deadline_(deadline) {}

  Status run(std::unique_ptr<DataPath>& path) {
    const bool alone = team_.ranks == 1;
    if (!alone) {
      THESEUS_TRY(exchange_backups());
      THESEUS_TRY(build_links());
    }
    path = std::make_unique<DataPath>(team_, shared_);
    if (Status opened = open_engine(*path); !opened.ok()) {
      if (!alone) shared_.control.plane()->fail(opened);
      return opened;
    }
    if (!alone) {
      shared_.departed.tolerate();
      THESEUS_TRY(share_tuning());
      THESEUS_TRY(wait_for_all());
    }
    return path->start(config_.name, std::move(tuning_));
  }

 private:
  // A rank learns its host's other NICs from the first exchange, and only then can listen on them. It does so on a
  // single host too, for the communicators that follow.
  Status exchange_backups() {
    if (!lacks_backups(team_.peers)) return {};
    adopt_backups(team_.peers, team_.rank);
    Peer own = team_.peers[static_cast<size_t>(team_.rank)];
    if (const Status described = describe_nics(own); !described.ok()) return shared_.control.fail(described);
    const Result<std::vector<std::string>> all = shared_.control.plane()->all_gather(encode(own), deadline_);
    if (!all.ok()) return all.status();
    for (size_t rank = 0; rank < all->size(); ++rank) {
      Result<Peer> peer = decode_peer((*all)[rank]);
      if (!peer.ok()) return peer.status();
      team_.peers[rank] = std::move(*peer);
    }
    shared_.control.plane()->add_hub_addresses(listeners_of(own, team_.peers[0]));
    derive_topology(team_);
    return {};
  }

  // Shared memory first. A host on which some rank cannot have it uses the network instead.
  Status build_links() {
    const Deadline deadline = shared_.state.until_failed(deadline_);
    std::vector<std::pair<CommId, std::unique_ptr<Links>*>> sets{{team_.id, &team_.links}};
    if (config_.side_links) sets.emplace_back(derive_id(team_.id, "side links"), &team_.side_links);
    // After a failure all hosts begin anew, since the topology has changed.
    for (int attempt = 0;; ++attempt) {
      Status shared;
      for (const auto& [id, links] : sets) {
        *links = std::make_unique<Links>(team_.rank, team_.peers, team_.topology);
        const Status opened = (*links)->open_segment(derive_id(id, std::to_string(attempt)), deadline);
        if (shared.ok()) shared = opened;
      }
      const Result<bool> changed = give_up_shared_memory(shared);
      for (const auto& [id, links] : sets) (*links)->stop_sharing_segment();
      if (!changed.ok()) return shared_.control.fail(changed.status());
      if (!*changed) break;
    }
    for (const auto& [id, links] : sets) {
      if (const Status opened = (*links)->open_network(id, shared_.control.departures()); !opened.ok()) {
        return shared_.control.fail(opened);
      }
    }
    shared_.control.add_links(*team_.links);
    return {};
  }

  // Collective. Separates the ranks of each host on which a rank's `shared` is an error, and returns whether there was
  // one.
  Result<bool> give_up_shared_memory(const Status& shared) {
    const std::vector<int> hosts = team_.topology.host_of_rank;
    if (std::ranges::max(hosts) + 1 == team_.ranks) return false;
    const Result<std::vector<std::string>> all = shared_.control.plane()->all_gather(shared.message(), deadline_);
    if (!all.ok()) return all.status();
    const auto first = std::ranges::find_if(*all, [](const std::string& why) { return !why.empty(); });
    if (first == all->end()) return false;
    std::set<int> without;
    for (size_t rank = 0; rank < all->size(); ++rank) {
      if (!(*all)[rank].empty()) without.insert(hosts[rank]);
    }
    for (size_t rank = 0; rank < all->size(); ++rank) {
      if (without.contains(hosts[rank])) team_.peers[rank].shared_memory = false;
    }
    derive_topology(team_);
    static std::once_flag warned;
    if (first - all->begin() == team_.rank) {
      std::call_once(warned, warn_user,
                     "the ranks on " + host_name() + " use the network instead of shared memory: " + *first +
                         "; NCCL_SHM_DISABLE=1 silences this");
    }
    return true;
  }

  // The one place that decides between host and GPU.
  Status open_engine(DataPath& path) {
    THESEUS_TRY(check_same_device_kind(team_));
    const Result<cuda::Driver*> driver =
        has_kernels(team_.library) ? cuda::driver() : required_driver(config_.host_memory);
    if (!driver.ok()) return driver.status();
    if (*driver != nullptr) return path.open_on_gpu(**driver, config_.device, deadline_);
    path.open_on_host(config_.host_memory);
    return {};
  }

  // Hosts may see different files, so rank 0's counts. Without one, the first rank counts that recalls earlier choices.
  Status share_tuning() {
    if (!team_.tunes) return {};
    tuning_ = std::make_unique<TuningStore>(team_);
    const Result<std::vector<std::string>> all = shared_.control.plane()->all_gather(tuning_->offer(), deadline_);
    if (!all.ok()) return all.status();
    const auto first = std::ranges::find_if(*all, [](const std::string& offer) { return !offer.empty(); });
    return first == all->end() ? Status() : tuning_->take(*first);
  }

  // A rank that could not map memory or open a port has told the control plane by the end of this exchange.
  Status wait_for_all() {
    const Result<std::vector<std::string>> all =
        shared_.control.plane()->all_gather(team_.links->can_fetch() ? "1" : "0", deadline_);
    if (!all.ok()) return all.status();
    const bool all_can_fetch = std::find(all->begin(), all->end(), "0") == all->end();
    if (!all_can_fetch && team_.rank == 0) tell_of_refused_fetch(team_.peers, *all);
    team_.links->allow_fetch(all_can_fetch);
    if (team_.side_links != nullptr) team_.side_links->allow_fetch(all_can_fetch);
    return {};
  }

  Team& team_;
  const SharedParts& shared_;
  const CommConfig& config_;
  const Deadline& deadline_;
  std::unique_ptr<TuningStore> tuning_;
};

}  // namespace

void derive_topology(Team& team) {
  team.topology = topology_of(team.peers);
  team.topology.fixed_order = team.agreed.forced.fixed_order;
}

void prepare_team(Team& team) {
  if (team.ranks == 1) {
    team.topology = single_host(1);
    return;
  }
  team.tunes = team.agreed.tunes && !team.links_jobs;
  for (Peer& peer : team.peers) peer.offer.tunes &= team.tunes;
  separate_domains(team.peers);
  derive_topology(team);
}

Status set_up_path(std::unique_ptr<DataPath>& path, Team& team, const SharedParts& shared, const CommConfig& config,
                   const Deadline& deadline) {
  return PathSetup(team, shared, config, deadline).run(path);
}

}  // namespace theseus
