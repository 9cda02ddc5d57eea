#include "runtime/init.h"

#include <algorithm>
#include <limits>
#include <map>
#include <mutex>
#include <set>

#include "base/env.h"
#include "base/log.h"
#include "base/notice.h"
#include "base/os/interrupt.h"
#include "base/os/per_process.h"
#include "bootstrap/interfaces.h"
#include "bootstrap/process_server.h"
#include "bootstrap/rendezvous/rendezvous.h"
#include "engines/cuda/cuda_engine.h"
#include "engines/device_driver.h"
#include "engines/nccl/gpu_join.h"
#include "ranks/priority/job_level.h"
#include "runtime/describe_self.h"
#include "runtime/impl.h"
#include "runtime/joins.h"
#include "transport/process_nics.h"
#include "transport/shm/shared_memory.h"

namespace theseus {
namespace {

// Maps the shared buffers of peers to the processes that own them, whose ProcessServer hands out the descriptors.
class BufferOwners {
 public:
  static BufferOwners& instance() {
    return per_process([] { return new BufferOwners; });
  }

  // `patience`: see CommConfig.
  void learn(const std::vector<Peer>& peers, double patience) {
    const std::lock_guard lock(mutex_);
    seconds_ = std::min(seconds_, std::max(patience, settings::heartbeat_timeout()));
    for (const Peer& peer : peers) unix_names_[peer.memory_tag] = peer.unix_name;
  }

  // Starts serving this process's buffers and fetching those of others, once per process.
  Status serve() {
    return per_process([this] {
      Result<ProcessServer*> server = ProcessServer::get();
      if (!server.ok()) return new Status(server.status());
      (*server)->register_fallback(Purpose::Buffer, [](const Hello& hello, Socket socket) {
        Fd fd(socket.peer_is_same_user() ? SharedMemory::descriptor(hello.tag) : -1);
        if (fd.valid()) (void)socket.send_descriptor(fd.get(), "B", 1, Deadline::after(1)).ok();
      });
      SharedMemory::set_fetch([this](uint64_t id) { return fetch(id); });
      return new Status;
    });
  }

 private:
  int fetch(uint64_t id) {
    std::string name;
    Deadline deadline = Deadline::never();
    {
      const std::lock_guard lock(mutex_);
      const auto found = unix_names_.find(static_cast<uint32_t>(id >> 32));
      if (found == unix_names_.end()) return -1;
      name = found->second;
      deadline = Deadline::after(seconds_);
    }
    Hello hello;
    hello.communicator = {id, kBuffers};
    hello.purpose = Purpose::Buffer;
    hello.tag = id;
    Result<Socket> socket = ProcessServer::connect_unix(name, hello, deadline);
    if (!socket.ok() || !socket->peer_is_same_user()) return -1;
    char byte = 0;
    while (true) {  // the owner may be paused
      Result<Fd> fd = socket->recv_descriptor(&byte, 1, deadline.at_most(kInterruptPollMs * 1e-3));
      if (fd.ok()) return fd->release();
      if (fd.status().code() != Code::Timeout || deadline.expired() || poll_interrupt()) return -1;
    }
  }

  static constexpr uint64_t kBuffers = 0x425546464552;  // no communicator: "BUFFER"
  std::mutex mutex_;
  std::map<uint32_t, std::string> unix_names_;  // by memory tag
  // For an owner to answer. A fetch knows no communicator, so the least patient one sets the limit.
  double seconds_ = std::numeric_limits<double>::max();
};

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

bool uses_real_nccl(const Team& team) {
  if (team.peers[0].offer.made || !all_want_real_network(team.peers)) return false;
  static std::once_flag warned;
  std::call_once(warned, [&team] {
    if (team.topology.fixed_order) {
      warn_user(
          "with THESEUS_DETERMINISTIC, reductions between hosts use TCP; only other operations go to the real NCCL");
    }
    THESEUS_WARN(
        "communicators of several hosts run on the real NCCL, without healing or priorities; THESEUS_NET=tcp keeps "
        "them here");
  });
  return true;
}

// docs/internals/selection.md says why HPDS is not the default everywhere.
Lowering lowering_for(const Team& team, bool on_host) {
  constexpr int kMostRanksForHpds = 8;
  const bool is_level = on_host && team.on_one_host() && team.ranks <= kMostRanksForHpds;
  const std::string wanted = settings::scheduling();
  return wanted == "hpds" || (wanted == "auto" && is_level) ? Lowering::Hpds : Lowering::PerConnection;
}

void warn_if_order_overrules(Forced forced, const Topology& topology) {
  std::string overruled;
  for (const Collective collective : {Collective::AllReduce, Collective::ReduceScatter, Collective::Reduce}) {
    const auto is_set_aside = [&](bool fixed_order) {
      forced.fixed_order = fixed_order;
      return choose({collective, 0, summary_of(topology)}, forced).forced_set_aside;
    };
    if (is_set_aside(true) && !is_set_aside(false))
      overruled += (overruled.empty() ? "" : ", ") + std::string(name_of(collective));
  }
  if (overruled.empty()) return;
  static std::once_flag warned;
  std::call_once(warned, warn_of_setting,
                 "THESEUS_ALGO=" + settings::algo() + " is ignored for " + overruled +
                     ": it allows no algorithm that adds in the order of THESEUS_DETERMINISTIC on these hosts; "
                     "theseus explain lists those that do");
}

// THESEUS_ALGO is equal on all ranks, so only rank 0 warns of a wrong one.
Forced forced_algorithms(const Team& team) {
  const Result<Forced> parsed = parse_algo(settings::algo());
  static std::once_flag warned;
  if (!parsed.ok() && team.rank == 0) {
    std::call_once(warned, warn_of_setting, parsed.status().message() + "; the policy picks instead");
  }
  Forced forced = parsed.ok() ? *parsed : Forced{};
  forced.fixed_order = team.topology.fixed_order;
  if (forced.fixed_order && team.rank == 0) warn_if_order_overrules(forced, team.topology);
  return forced;
}

void warn_of_idle_tuner(bool tunes, bool adapts) {
  const bool only_file = !tunes && !settings::tune_file().empty() && !follows_buffers();
  if (!only_file && (!tunes || adapts)) return;
  static std::once_flag warned;
  std::call_once(warned, warn_user,
                 only_file ? "THESEUS_TUNE_FILE has no effect without THESEUS_TUNE=1"
                           : "THESEUS_TUNE has no effect, since a rank has THESEUS_ADAPT=off");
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

// Sets up the parts of a communicator, one step after the other.
class Bootstrap {
 public:
  Bootstrap(Communicator::Impl& impl, const Deadline& deadline)
      : impl_(impl), team_(impl.team), deadline_(impl.state.until_aborted(deadline)) {}

  Status run(const UniqueId& unique_id) {
    THESEUS_TRY(check_not_forked());
    if (team_.ranks == 1) {
      team_.topology = single_host(1);
      THESEUS_TRY(choose_gpu_library_alone());
      THESEUS_TRY(open_executor());
      return become_ready();
    }
    team_.tunes = settings::tune() == "on";
    THESEUS_TRY(exchange_peers(unique_id));
    THESEUS_TRY(impl_.control.connect(deadline_, impl_.runner.next_request()));
    if (std::ranges::any_of(team_.peers, [](const Peer& peer) { return peer.offer.made; })) {
      THESEUS_TRY(choose_gpu_library(team_.peers));
      separate_domains(team_.peers);
      derive_topology();
    }
    THESEUS_TRY(exchange_backups());
    THESEUS_TRY(build_links());
    if (Status opened = open_executor(); !opened.ok()) {
      impl_.control.plane()->fail(opened);
      return opened;
    }
    impl_.departed.tolerate();
    THESEUS_TRY(share_tuning());
    THESEUS_TRY(wait_for_all());
    return become_ready();
  }

  // Whether the rendezvous is over. From any thread.
  bool met() const { return met_; }

 private:
  // A rank that cannot describe itself tells the others why.
  Status exchange_peers(const UniqueId& unique_id) {
    if (impl_.config.gloo_names.empty()) note_root_of(unique_id);
    const Status serving = BufferOwners::instance().serve();
    const Result<Peer> own = serving.ok() ? describe_self(impl_.config) : serving;
    if (!own.ok()) {
      report_failed_start(unique_id, team_.rank, team_.ranks, own.status(), deadline_);
      return own.status();
    }
    const std::string must_agree = "THESEUS_ALGO=" + settings::algo() +
                                   ";THESEUS_SCHEDULING=" + settings::scheduling() +
                                   ";THESEUS_FALLBACK=" + settings::fallback() +
                                   ";THESEUS_DETERMINISTIC=" + (settings::deterministic() ? "1" : "0") +
                                   ";THESEUS_TUNE=" + (team_.tunes ? "1" : "0");
    const Result<RendezvousResult> result =
        rendezvous(unique_id, team_.rank, team_.ranks, encode(*own), deadline_, must_agree);
    if (!result.ok()) return result.status();
    met_ = true;
    team_.id = result->communicator;
    for (const std::string& blob : result->blobs) {
      Result<Peer> peer = decode_peer(blob);
      if (!peer.ok()) return peer.status();
      team_.peers.push_back(std::move(*peer));
    }
    separate_domains(team_.peers);
    BufferOwners::instance().learn(team_.peers, impl_.config.patience);
    derive_topology();
    team_.uses_real_nccl = uses_real_nccl(team_);
    return {};
  }

  Status choose_gpu_library(std::vector<Peer>& peers) {
    Result<std::unique_ptr<RealComm>> real =
        GpuJoin(team_, peers, std::move(impl_.derived_nccl))
            .start(impl_.control, impl_.nccl_place(), impl_.state.until_failed(deadline_));
    impl_.last_on_gpu = team_.library != GpuLibrary::None;
    if (real.ok()) impl_.real_nccl = std::move(*real);
    return real.status();
  }

  Status choose_gpu_library_alone() {
    if (!offers_gpu(impl_.config)) return {};
    std::vector<Peer> alone(1);
    alone[0].host_name = host_name();
    THESEUS_TRY(describe_gpu(impl_.config, alone[0]));
    return choose_gpu_library(alone);
  }

  void derive_topology() {
    team_.topology = topology_of(team_.peers);
    team_.topology.fixed_order = settings::deterministic();
  }

  // A rank learns its host's other NICs from the first exchange, and only then can listen on them. It does so on a
  // single host too, for the communicators that follow.
  Status exchange_backups() {
    if (!lacks_backups(team_.peers)) return {};
    adopt_backups(team_.peers, team_.rank);
    Peer own = team_.peers[static_cast<size_t>(team_.rank)];
    if (const Status described = describe_nics(own); !described.ok()) return impl_.control.fail(described);
    const Result<std::vector<std::string>> all = impl_.control.plane()->all_gather(encode(own), deadline_);
    if (!all.ok()) return all.status();
    for (size_t rank = 0; rank < all->size(); ++rank) {
      Result<Peer> peer = decode_peer((*all)[rank]);
      if (!peer.ok()) return peer.status();
      team_.peers[rank] = std::move(*peer);
    }
    derive_topology();
    return {};
  }

  // Shared memory first. A host on which some rank cannot have it uses the network instead.
  Status build_links() {
    const Deadline deadline = impl_.state.until_failed(deadline_);
    std::vector<std::pair<CommId, std::unique_ptr<Links>*>> sets{{team_.id, &team_.links}};
    if (impl_.config.side_links) sets.emplace_back(derive_id(team_.id, "side links"), &team_.side_links);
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
      if (!changed.ok()) return impl_.control.fail(changed.status());
      if (!*changed) break;
    }
    for (const auto& [id, links] : sets) {
      if (const Status opened = (*links)->open_network(id, impl_.control.departures()); !opened.ok()) {
        return impl_.control.fail(opened);
      }
    }
    return {};
  }

  // Collective. Separates the ranks of each host on which a rank's `shared` is an error, and returns whether there was
  // one.
  Result<bool> give_up_shared_memory(const Status& shared) {
    const std::vector<int> hosts = team_.topology.host_of_rank;
    if (std::ranges::max(hosts) + 1 == team_.ranks) return false;
    const Result<std::vector<std::string>> all = impl_.control.plane()->all_gather(shared.message(), deadline_);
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
    derive_topology();
    static std::once_flag warned;
    if (first - all->begin() == team_.rank) {
      std::call_once(warned, warn_user,
                     "the ranks on " + host_name() + " use the network instead of shared memory: " + *first +
                         "; NCCL_SHM_DISABLE=1 silences this");
    }
    return true;
  }

  // The one place that decides between host and GPU.
  Status open_executor() {
    THESEUS_TRY(check_same_device_kind(team_));
    const Result<cuda::Driver*> driver =
        has_kernels(team_.library) ? cuda::driver() : required_driver(impl_.config.host_memory);
    if (!driver.ok()) return driver.status();
    impl_.plans = std::make_unique<PlanStore>(team_);
    const auto budget = static_cast<size_t>(settings::resource_bytes());
    Result<std::unique_ptr<Executor>> executor =
        *driver == nullptr
            ? make_host_executor(impl_.parts(), *impl_.plans, budget, impl_.checker.host_buffers())
            : open_cuda_executor(impl_.parts(), *impl_.plans, budget, **driver, impl_.config.device, deadline_);
    if (executor.ok()) impl_.executor = std::move(*executor);
    return executor.status();
  }

  // Hosts may see different files, so rank 0's counts.
  Status share_tuning() {
    if (!team_.tunes) return {};
    tuning_ = std::make_unique<TuningStore>(team_);
    const Result<std::vector<std::string>> all = impl_.control.plane()->all_gather(tuning_->offer(), deadline_);
    return all.ok() ? tuning_->take(all->front()) : all.status();
  }

  // A rank that could not map memory or open a port has told the control plane by the end of this exchange.
  Status wait_for_all() {
    const Result<std::vector<std::string>> all =
        impl_.control.plane()->all_gather(team_.links->can_fetch() ? "1" : "0", deadline_);
    if (!all.ok()) return all.status();
    const bool all_can_fetch = std::find(all->begin(), all->end(), "0") == all->end();
    if (!all_can_fetch && team_.rank == 0) tell_of_refused_fetch(team_.peers, *all);
    team_.links->allow_fetch(all_can_fetch);
    if (team_.side_links != nullptr) team_.side_links->allow_fetch(all_can_fetch);
    return {};
  }

  Status become_ready() {
    if (impl_.config.gpu_use == GpuUse::Companion) THESEUS_TRY(team_.gpu_failure);
    if (impl_.follows_buffers && has_kernels(team_.library)) {
      if (const Status joined = impl_.join_host_companion(deadline_); !joined.ok()) return impl_.control.fail(joined);
    }
    Forced forced = forced_algorithms(team_);
    THESEUS_TRY(impl_.context.start(impl_.executor->size_check()));
    const std::shared_ptr<Adaptation>& adaptation = impl_.context.adaptation();
    if (adaptation != nullptr) impl_.plans->use_context(*adaptation);
    if (team_.rank == 0 && team_.ranks > 1) warn_of_idle_tuner(team_.tunes, adaptation != nullptr);
    const std::string& name = impl_.config.name;
    const bool has_agent = adaptation != nullptr && settings::job_log().empty();
    if (has_agent) impl_.state.calls().open(team_.id.to_string(), name, team_.rank, team_.ranks);
    if (has_agent && team_.side_links != nullptr) {
      impl_.state.side_calls().open(team_.id.to_string(), name, team_.rank, team_.ranks);
    }
    impl_.telemetry.start(
        Trace::open(team_.rank, name.empty() ? team_.id.to_string().substr(0, 8) : name),
        has_agent ? RankReport::start(team_.id, name, team_.rank, team_.topology, adaptation) : nullptr);
    Executor& executor = *impl_.executor;
    PlanSelector::Settings selection{std::move(forced), lowering_for(team_, executor.synchronous()), std::move(tuning_),
                                     [&executor](void* stream) { return executor.can_time(stream); }};
    impl_.selector = std::make_unique<PlanSelector>(team_, std::move(selection), adaptation.get(), *impl_.plans,
                                                    executor.resources(), impl_.telemetry);
    if (team_.ranks > 1) JobLevelClient::start();
    impl_.waiter.configure();
    executor.start();
    impl_.checker.start(executor, *impl_.plans);
    impl_.runner.start(executor, *impl_.selector, impl_.real_nccl.get(), impl_.config.device);
    impl_.state.enter(Phase::Ready);
    THESEUS_INFO(kLogInit, "communicator %s%s: rank %d of %d is ready", team_.id.to_string().c_str(),
                 name.empty() ? "" : (" (" + name + ")").c_str(), team_.rank, team_.ranks);
    return {};
  }

  Communicator::Impl& impl_;
  Team& team_;
  const Deadline deadline_;
  std::unique_ptr<TuningStore> tuning_;
  std::atomic<bool> met_{false};
};

}  // namespace

Deadline join_deadline(const CommConfig& config) {
  return Deadline::after(config.init_timeout > 0 ? config.init_timeout : settings::init_timeout());
}

Status join(Communicator::Impl& impl, const UniqueId& unique_id, const Deadline& deadline, const ParentRanks& parent) {
  Bootstrap bootstrap(impl, deadline);
  const auto run = [&] { return bootstrap.run(unique_id); };
  if (impl.team.ranks == 1 || (parent.departures == nullptr && !interruptible())) return run();
  return run_joins({{&impl.state, run}}, [&]() -> Status {
    if (parent.state != nullptr && parent.state->aborted()) return Status::usage("this communicator was aborted");
    if (parent.departures == nullptr) return {};
    for (const int member : parent.members) {
      const std::optional<Departures::Entry> gone = parent.departures->find(member);
      if (gone.has_value() && gone->kind != Departure::Kind::Stopped && !bootstrap.met()) {
        return Status::remote(gone->message);
      }
    }
    return {};
  });
}

}  // namespace theseus
