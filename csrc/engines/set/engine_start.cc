// How the engines of an EngineSet start: when the communicator joins, or at the first call that needs them.
#include <algorithm>
#include <mutex>

#include "base/env.h"
#include "base/log.h"
#include "base/notice.h"
#include "base/os/interrupt.h"
#include "bootstrap/interfaces.h"
#include "engines/nccl/gpu_join.h"
#include "engines/nccl/nccl_join.h"
#include "engines/set/describe_self.h"
#include "engines/set/engine_set.h"
#include "engines/set/path_setup.h"
#include "hot_swap/job_name.h"
#include "ranks/joins.h"

namespace theseus {
namespace {

bool has_offers(const std::vector<Peer>& peers) {
  return std::ranges::any_of(peers, [](const Peer& peer) { return peer.offer.made; });
}

void warn_of_real_network(bool is_deterministic) {
  if (is_deterministic) {
    warn_user(
        "with THESEUS_DETERMINISTIC, reductions between hosts use TCP; only other operations go to the real NCCL");
  }
  THESEUS_WARN("communicators of several hosts run on the real NCCL, without healing; THESEUS_NET=tcp keeps them here");
}

// Each rank's NCCL reads its own environment, and does not compare it with the others'.
void warn_of_unequal_nccl_algo(const std::vector<Peer>& peers) {
  const auto algo_of = [](const Peer& peer) {
    return peer.wanted.algo_variable == "NCCL_ALGO" ? lower_case(peer.wanted.algo) : "";
  };
  const auto other = std::ranges::find_if(peers, [&](const Peer& peer) { return algo_of(peer) != algo_of(peers[0]); });
  if (other == peers.end()) return;
  warn_of_setting_once("rank 0 has NCCL_ALGO='" + algo_of(peers[0]) + "' and rank " +
                       std::to_string(other - peers.begin()) + " has '" + algo_of(*other) +
                       "'; the real NCCL may hang in the calls for which they differ");
}

void warn_of_own_block_limits(const CommSettings& own) {
  if (own.max_ctas() == settings::max_ctas() && own.min_ctas() == settings::min_ctas() &&
      own.max_nchannels() == settings::max_nchannels() && own.min_nchannels() == settings::min_nchannels()) {
    return;
  }
  warn_of_setting_once(
      "a communicator's own NCCL_MAX_CTAS, NCCL_MIN_CTAS, NCCL_MAX_NCHANNELS or NCCL_MIN_NCHANNELS may hold only for "
      "Theseus's kernels; for the real NCCL, set it before the first communicator, or use ncclConfig_t");
}

// Collective. A rank that has not asked for kernels itself has not read the verdict of its GPU's check.
Status share_verdicts(std::vector<Peer>& peers, int rank, CommConfig config, RankControl& control,
                      const Deadline& deadline) {
  Peer own = peers[static_cast<size_t>(rank)];
  config.needs_kernels = true;
  const Status described = describe_gpu(config, own);
  const std::string failure = !described.ok() ? described.message() : own.offer.passed ? "" : own.offer.failure;
  const Result<std::vector<std::string>> all = control.exchange(failure, deadline);
  for (size_t each = 0; all.ok() && each < all->size(); ++each) {
    if ((*all)[each].empty()) continue;
    peers[each].offer.passed = false;
    peers[each].offer.failure = (*all)[each];
  }
  return all.status();
}

Operations forwarded_operations(const Team& team) {
  const bool all_forward = std::ranges::all_of(team.peers, &Peer::forwards);
  const bool can_use_network = has_offers(team.peers) ? team.library == GpuLibrary::Both : all_forward;
  if (team.ranks == 1 || !can_use_network || !all_want_real_network(team.peers)) return team.agreed.fallback;
  static std::once_flag warned;
  if (!has_offers(team.peers)) std::call_once(warned, warn_of_real_network, team.agreed.is_deterministic());
  return network_operations(team.agreed.is_deterministic());
}

}  // namespace

Deadline join_deadline(const CommConfig& config) {
  if (config.init_timeout > 0) return Deadline::after(config.init_timeout);
  // NCCL waits without a limit, and its programs rely on that while one rank prepares a data set.
  const bool replaces_nccl = config.forwards && offers_gpu(config) && nccl::Library::get().ok();
  return replaces_nccl && config.settings.given_as("THESEUS_INIT_TIMEOUT").empty()
             ? Deadline::never()
             : Deadline::after(config.settings.init_timeout());
}

Status run_starts(const std::vector<EngineStart>& starts) {
  if (starts.empty()) return {};
  std::vector<Join> joins;
  joins.reserve(starts.size());
  for (const EngineStart& start : starts) joins.push_back({&start.engines->shared().state, start.run});
  // A wait inside the real NCCL does not notice a rank that dies.
  bool cancelled = false;
  Status status = run_joins(joins, [&]() -> Status {
    for (const EngineStart& start : starts) {
      const SharedParts& shared = start.engines->shared();
      const std::optional<Departures::Entry> lost = shared.departed.first_abnormal();
      cancelled = lost.has_value();
      if (cancelled) return shared.control.stop_for(*lost);
    }
    return {};
  });
  if (status.ok() || (!cancelled && !was_interrupted())) return status;
  // All of these communicators have failed here, and their other ranks must hear of it.
  for (const EngineStart& start : starts) {
    RankControl& control = start.engines->shared().control;
    const std::string why = own_rank_name(start.engines->team().rank) + " gave up a group of calls: ";
    (void)(cancelled ? control.stop(why + status.message(), status) : control.interrupt());
  }
  return status;
}

Status EngineSet::start(const Deadline& deadline) {
  Team& first = teams_[0];
  prepare_team(first);
  Result<std::unique_ptr<RealComm>> real = choose_library(first, config_, deadline);
  if (!real.ok()) return real.status();
  last_on_gpu_ = first.library != GpuLibrary::None;
  THESEUS_TRY(add_path(first, config_, deadline));
  if (paths_.front()->has_agent()) {
    shared_.state.calls().open(first.id.to_string(), config_.name, first.rank, first.ranks);
    if (first.side_links != nullptr) {
      shared_.state.side_calls().open(first.id.to_string(), config_.name, first.rank, first.ranks);
    }
  }
  if (has_kernels(first.library)) {
    if (const Status added = add_host_path(deadline); !added.ok()) return shared_.control.fail(added);
  }
  return adopt_library(first, std::move(*real));
}

NcclJoin EngineSet::nccl_join() {
  const bool has_gpu = follows_buffers_ || on_gpu();
  return {
      team(),
      {team().ranks, team().rank, has_gpu ? device() : caller_device_.load(), config_.nccl_config, config_.blocking,
       share_a_host(team().peers)},
      [this](RealComm::Place place) { return nccl_priority_.with_class(std::move(place), shared_.priority.bound()); }};
}

Result<std::vector<Peer>*> EngineSet::gpu_records(Team& team, const CommConfig& config, std::vector<Peer>& alone) {
  if (team.ranks > 1) return &team.peers;
  Peer& own = alone.emplace_back();
  own.host_name = host_name();
  own.wanted = wanted_settings(config);
  if (offers_gpu(config)) THESEUS_TRY(describe_gpu(config, own));
  return &alone;
}

CommConfig EngineSet::config_on_gpu() const {
  CommConfig on_gpu = config_;
  on_gpu.gpu_use = GpuUse::Found;
  on_gpu.device = device();
  on_gpu.needs_kernels = lacks_kernels() || !plan_files_.empty();
  on_gpu.side_links = false;
  return on_gpu;
}

Result<std::unique_ptr<RealComm>> EngineSet::choose_library(Team& team, const CommConfig& config,
                                                            const Deadline& deadline) {
  std::vector<Peer> alone;
  const Result<std::vector<Peer>*> records = gpu_records(team, config, alone);
  if (!records.ok()) return records.status();
  std::vector<Peer>& peers = **records;
  const std::string need = plan_files_.empty() ? setting_that_needs_kernels(peers) : kPlanIsLoaded;
  std::unique_ptr<RealComm> derived = std::move(derived_nccl_);
  if (!has_offers(peers)) return std::unique_ptr<RealComm>();
  const auto takes_any_order = [](const Peer& peer) { return peer.wanted.deterministic == "0"; };
  if (team.agreed.is_deterministic() && std::ranges::any_of(peers, takes_any_order)) {
    THESEUS_TRY(share_verdicts(peers, team.rank, config, shared_.control, deadline));
  }
  Result<std::unique_ptr<RealComm>> real =
      GpuJoin(team, peers, std::move(derived), need)
          .start(shared_.control, nccl_join(), shared_.state.until_failed(deadline));
  if (real.ok()) prepare_team(team);
  kernels_refused_ = !need.empty() && team.library == GpuLibrary::Nccl;
  return real;
}

// Fills in the second team. Its ranks have met already, so their new records go over the control plane.
Status EngineSet::meet_again(const CommConfig& config, const Deadline& deadline) {
  Team& second = teams_[1] = Team();
  second.is_replaceable = team().is_replaceable;
  second.settings = team().settings;
  second.agreed = team().agreed;
  second.links_jobs = team().links_jobs;
  second.rank = team().rank;
  second.ranks = team().ranks;
  second.id = derive_id(team().id, "second data path");
  if (second.ranks > 1) {
    Result<Peer> own = describe_self(config);
    if (!own.ok()) return own.status();
    // Host memory keeps to the NICs near the GPU as well, since the agents take a process to have one set of its own.
    const Peer& first = team().peers[static_cast<size_t>(second.rank)];
    for (size_t rail = 0; config.host_memory && rail < std::min(own->rdma.ports.size(), first.rdma.ports.size());
         ++rail) {
      own->rdma.ports[rail].near = first.rdma.ports[rail].near;
    }
    const Result<std::vector<std::string>> records = shared_.control.plane()->all_gather(encode(*own), deadline);
    if (!records.ok()) return records.status();
    for (const std::string& record : *records) {
      Result<Peer> peer = decode_peer(record);
      if (!peer.ok()) return Status::usage("rank " + std::to_string(second.peers.size()) + " is in another call");
      second.peers.push_back(std::move(*peer));
    }
  }
  prepare_team(second);
  return {};
}

Status EngineSet::add_path(Team& team, const CommConfig& config, const Deadline& deadline) {
  std::unique_ptr<DataPath> made;
  Status status = set_up_path(made, team, shared_, config, deadline);
  if (made == nullptr) return status;
  DataPath& path = *paths_.emplace_back(std::move(made));
  THESEUS_TRY(status);
  for (const std::string& file : plan_files_) THESEUS_TRY(path.load_plan(file).status());
  (path.kind() == EngineKind::Host ? host_ : gpu_) = &path;
  first_ = paths_.front().get();
  return {};
}

Status EngineSet::add_host_path(const Deadline& deadline) {
  CommConfig on_host = config_;
  on_host.name += on_host.name.empty() ? "host" : ":host";
  on_host.host_memory = true;
  on_host.side_links = false;
  THESEUS_TRY(meet_again(on_host, deadline));
  return add_path(teams_[1], on_host, deadline);
}

void EngineSet::add_nccl(std::unique_ptr<RealComm> comm) {
  StreamEngine* const kernels = streams() != nullptr && streams()->on_gpu() ? streams() : nullptr;
  owned_nccl_ = std::make_unique<NcclEngine>(std::move(comm), path_for(/*on_gpu=*/true)->parts(), kernels);
  nccl_ = owned_nccl_.get();
}

// The last step of a start, once the team's data path is there.
Status EngineSet::adopt_library(const Team& team, std::unique_ptr<RealComm> comm) {
  if (comm != nullptr) {
    if (is_first_of_its_job(team.peers, team.rank)) warn_of_unequal_nccl_algo(team.peers);
    warn_of_own_block_limits(team.settings);
    add_nccl(std::move(comm));
  }
  DataPath& path = *path_for(/*on_gpu=*/true);
  nccl_adapts_ = has_nccl(team.library) && path.adaptation() != nullptr;
  if (nccl_adapts_) path.use_nccl();
  rules_ = {team.library, forwarded_operations(team), follows_buffers_, team.library_reason,
            team.agreed.is_deterministic()};
  const bool sends_on_kernels = !has_nccl(team.library) && !rules_.forwards(Collective::SendRecv, /*on_gpu=*/true);
  votes_ = (nccl_adapts_ || sends_on_kernels) && summary_of(team.topology).hosts > 1 && path.use_votes(nccl_adapts_);
  voter_ = votes_ ? std::make_unique<AllToAllVoter>(path, nccl_adapts_ ? nccl() : nullptr) : nullptr;
  unchecked_ = follows_buffers_ ? 0 : rules_.forwarded;
  library_ = team.library;
  // Not all ranks make a send or a receive, so that cannot be the call that starts the engine.
  bool unavailable = false;
  return rules_.forwards(Collective::SendRecv, takes_gpu_memory()) ? start_nccl(unavailable) : Status();
}

Status EngineSet::start_nccl(bool& unavailable) {
  if (nccl() != nullptr) return {};
  Result<std::unique_ptr<RealComm>> joined = join_real_nccl(
      shared_.control, nccl_join(), nullptr, shared_.state.until_failed(join_deadline(config_)), unavailable);
  if (joined.ok()) add_nccl(std::move(*joined));
  return joined.status();
}

Status EngineSet::start_device_api(bool& unavailable) {
  THESEUS_TRY(start_nccl(unavailable));
  if (!nccl()->comm().lacks_gin()) return {};
  return join_for_gin(shared_.control, nccl_join(), nccl()->comm(), shared_.state.until_failed(join_deadline(config_)));
}

// A library that does not start leaves a blocking communicator usable on host memory. Any other error fails it.
Status EngineSet::start_gpu() {
  Team& second = teams_[1];
  for (const Team& each : teams_) THESEUS_TRY(each.gpu_failure);
  const CommConfig on_gpu = config_on_gpu();
  const Deadline deadline = shared_.state.until_failed(join_deadline(config_));
  if (const Status met = meet_again(on_gpu, deadline); !met.ok()) {
    // The other ranks are waiting elsewhere, are in another exchange, or have finished without such a call.
    const bool finished =
        met.code() == Code::RemoteError && shared_.departed.any() && !shared_.departed.first_abnormal();
    if (met.code() != Code::Timeout && met.code() != Code::InvalidUsage && !finished) return shared_.control.fail(met);
    const char* const advice =
        ". This communicator began on host memory, so all ranks must make its first call with GPU memory: choose each "
        "rank's GPU before creating it (cudaSetDevice; device= in Python)";
    return shared_.control.fail({met.code(), met.message() + advice});
  }
  Result<std::unique_ptr<RealComm>> real = choose_library(second, on_gpu, deadline);
  if (!real.ok()) return shared_.control.fail(real.status());
  THESEUS_TRY(second.gpu_failure);
  if (second.library == GpuLibrary::None) {
    return shared_.control.fail(Status::usage("mismatched calls: not all ranks pass GPU memory"));
  }
  Status status = has_kernels(second.library) ? add_path(second, on_gpu, deadline) : Status();
  plan_files_.clear();
  if (status.ok()) status = adopt_library(second, std::move(*real));
  return status.ok() ? status : shared_.control.fail(status);
}

bool EngineSet::lacks_engine(const CheckedCall& call) const {
  if ((lacks_gpu() && is_on_gpu(call)) || misses_schedule(call)) return true;
  if (rules_.forwarded == 0 || nccl() != nullptr) return false;
  const Result<bool> needed = needs_nccl(call);
  return needed.ok() && *needed;
}

Status EngineSet::start_for(const CheckedCall& call) {
  if (lacks_gpu() && is_on_gpu(call)) THESEUS_TRY(start_gpu());
  if (misses_schedule(call)) return start_kernels_for_schedule();
  bool unavailable = false;
  return lacks_engine(call) ? start_nccl(unavailable) : Status();
}

bool EngineSet::can_share_nccl() const { return has_nccl(library_) && nccl()->comm().can_split(); }

// Without it, the ranks of the child give the real NCCL a new id.
void EngineSet::derive_nccl(EngineSet& child, const RealComm::Members& members, const Deadline& deadline) {
  child.nccl_priority_.share_with(nccl_priority_);
  NcclJoin join = child.nccl_join();
  join.place.network = nccl()->comm().place().network;
  Result<std::unique_ptr<RealComm>> derived = nccl()->comm().derive(members, join.add_class(join.place), deadline);
  if (derived.ok()) {
    child.derived_nccl_ = std::move(*derived);
  } else {
    THESEUS_WARN("the real NCCL has derived no communicator: %s", derived.status().message().c_str());
  }
}

}  // namespace theseus
