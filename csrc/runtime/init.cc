// How a communicator comes to be: by a unique id (derive.cc finds it for split, shrink and grow); and how it ends.
#include <algorithm>
#include <mutex>
#include <set>

#include "base/env.h"
#include "base/log.h"
#include "base/notice.h"
#include "base/os/fork.h"
#include "base/os/interrupt.h"
#include "net/process_server.h"
#include "net/rendezvous/rendezvous.h"
#include "runtime/describe_self.h"
#include "runtime/impl.h"
#include "runtime/joins.h"
#include "runtime/priority/job_level.h"
#include "transport/shm/shared_memory.h"

namespace theseus {
namespace {

// Peers' shared buffers are fetched from their owner's ProcessServer; this is where owners are looked up.
class BufferOwners {
 public:
  static BufferOwners& instance() {
    static BufferOwners& owners = *new BufferOwners;
    return owners;
  }

  void learn(const std::vector<Peer>& peers) {
    const std::lock_guard lock(mutex_);
    for (const Peer& peer : peers) unix_names_[peer.memory_tag] = peer.unix_name;
  }

  // Serves this process's buffers, and knows how to get others'. Once a process.
  Status serve() {
    static const Status status = [this]() -> Status {
      Result<ProcessServer*> server = ProcessServer::get();
      if (!server.ok()) return server.status();
      (*server)->register_fallback(Purpose::Buffer, [](const Hello& hello, Socket socket) {
        Fd fd(socket.peer_is_same_user() ? SharedMemory::descriptor(hello.tag) : -1);
        if (fd.valid()) (void)socket.send_descriptor(fd.get(), "B", 1, Deadline::after(1)).ok();
      });
      SharedMemory::set_fetch([this](uint64_t id) { return fetch(id); });
      return {};
    }();
    return status;
  }

 private:
  int fetch(uint64_t id) {
    std::string name;
    {
      const std::lock_guard lock(mutex_);
      const auto found = unix_names_.find(static_cast<uint32_t>(id >> 32));
      if (found == unix_names_.end()) return -1;
      name = found->second;
    }
    Hello hello;
    hello.communicator = {id, kBuffers};
    hello.purpose = Purpose::Buffer;
    hello.tag = id;
    Result<Socket> socket = ProcessServer::connect_unix(name, hello, Deadline::after(5));
    if (!socket.ok() || !socket->peer_is_same_user()) return -1;
    char byte = 0;
    Result<Fd> fd = socket->recv_descriptor(&byte, 1, Deadline::after(5));
    return fd.ok() ? fd->release() : -1;
  }

  static constexpr uint64_t kBuffers = 0x425546464552;  // no communicator: "BUFFER"
  std::mutex mutex_;
  std::map<uint32_t, std::string> unix_names_;  // by memory tag
};

// Exchanges the ranks' Peer records. A rank that cannot describe itself tells the others why.
Result<RendezvousResult> exchange_peers(const UniqueId& unique_id, int rank, int ranks, const CommConfig& config,
                                        const Deadline& deadline) {
  const Status serving = BufferOwners::instance().serve();
  const Result<Peer> own = serving.ok() ? describe_self(config) : serving;
  if (!own.ok()) {
    report_failed_start(unique_id, rank, ranks, own.status(), deadline);
    return own.status();
  }
  const std::string must_agree = "THESEUS_ALGO=" + settings::algo() + ";THESEUS_SCHEDULING=" + settings::scheduling() +
                                 ";THESEUS_FALLBACK=" + settings::fallback();
  return rendezvous(unique_id, rank, ranks, encode(*own), deadline, must_agree);
}

// Where only some ranks would, the job has lost its healing, and rank 0 says so once.
bool all_adapt(const std::vector<Peer>& peers, int rank) {
  const auto adapts = [](const Peer& peer) { return peer.adapts; };
  const auto fixed = std::find_if_not(peers.begin(), peers.end(), adapts);
  if (fixed == peers.end()) return true;
  if (rank == 0 && std::any_of(peers.begin(), peers.end(), adapts)) {
    static std::once_flag warned;
    std::call_once(warned, warn_user,
                   "the job runs without healing: rank " + std::to_string(fixed - peers.begin()) +
                       " has no agent or THESEUS_ADAPT=off, unlike other ranks");
  }
  return false;
}

}  // namespace

Deadline Communicator::Impl::join_deadline() const {
  const CommConfig& config = self->config();
  return Deadline::after(config.init_timeout > 0 ? config.init_timeout : settings::init_timeout());
}

Status Communicator::Impl::join(const UniqueId& unique_id) {
  return meet_members(unique_id, join_deadline(), nullptr, {});
}

Status Communicator::Impl::meet_members(const UniqueId& unique_id, const Deadline& deadline,
                                        const std::shared_ptr<Departures>& of_parent, const std::vector<int>& members) {
  const auto run = [&] { return meet(unique_id, deadline.with_cancel(&aborted)); };
  if (self->ranks() == 1 || (of_parent == nullptr && !interruptible())) return run();
  // The rendezvous knows nothing of a member that never comes, but the parent may.
  return run_joins({{this, run}}, [&]() -> Status {
    for (const int member : members) {
      const std::optional<Departures::Entry> gone = of_parent->find(member);
      if (gone.has_value() && gone->kind != Departure::Kind::Stopped && !introduced)
        return Status::remote(gone->message);
    }
    return {};
  });
}

Status Communicator::Impl::meet(const UniqueId& unique_id, const Deadline& deadline) {
  THESEUS_TRY(check_not_forked());
  const int rank = self->rank();
  const int ranks = self->ranks();
  ordinal = self->config().device;
  if (ranks == 1) {
    topology = single_host(1);
    THESEUS_TRY(open_device());
    return become_ready();
  }
  Result<RendezvousResult> met = exchange_peers(unique_id, rank, ranks, self->config(), deadline);
  if (!met.ok()) return met.status();
  introduced = true;
  id = met->communicator;
  for (const std::string& blob : met->blobs) {
    Result<Peer> peer = decode_peer(blob);
    if (!peer.ok()) return peer.status();
    peers.push_back(std::move(*peer));
  }
  separate_domains(peers);
  BufferOwners::instance().learn(peers);
  topology = topology_of(peers);
  forwards = summary_of(topology).hosts > 1 &&
             std::all_of(peers.begin(), peers.end(), [](const Peer& peer) { return peer.real_nccl; });
  static std::once_flag told;
  if (forwards) {
    std::call_once(told, [] {
      THESEUS_WARN(
          "communicators of several hosts run on the real NCCL, as RDMA outruns our TCP; THESEUS_NET=tcp keeps them "
          "here");
    });
  }
  Result<std::unique_ptr<ControlPlane>> connected = ControlPlane::connect(id, rank, ranks, peers[0].server, deadline);
  if (!connected.ok()) return connected.status();
  control_plane = std::move(*connected);
  THESEUS_TRY(watch_peers());
  control_plane->on_calls([this](const std::string& others) {
    if (const Status compared = history.compare(others); !compared.ok()) control_plane->fail(compared);
  });
  // Another rank's failure ends the wait for it, and is the cause that this rank reports.
  Result<std::unique_ptr<Links>> built =
      Links::build(id, rank, peers, topology, departures, deadline.with_cancel(&failed));
  if (!built.ok()) return fail(built.status());
  links = std::move(*built);
  if (self->config().side_links) {
    built = Links::build(derive_id(id, "side links"), rank, peers, topology, departures, deadline.with_cancel(&failed));
    if (!built.ok()) return fail(built.status());
    side_links = std::move(*built);
  }
  if (Status opened = open_device(); !opened.ok()) {
    control_plane->fail(opened);
    return opened;
  }
  tolerate_departures();
  // Ready means that everybody is: a rank that could not map memory or open a port has told the control plane by now.
  Result<std::vector<std::string>> all = control_plane->all_gather(links->can_fetch() ? "1" : "0", deadline);
  if (!all.ok()) return all.status();
  const bool all_can_fetch = std::find(all->begin(), all->end(), "0") == all->end();
  links->allow_fetch(all_can_fetch);
  if (side_links != nullptr) side_links->allow_fetch(all_can_fetch);
  return become_ready();
}

// Before this rank says that it is ready, since peers may ask for its memory from then on.
Status Communicator::Impl::open_device() {
  Result<std::unique_ptr<DeviceRank>> opened = DeviceRank::open(id, self->rank(), peers, topology, self->config(),
                                                                links == nullptr ? 0 : links->slot_bytes(), departures);
  if (!opened.ok()) return opened.status();
  device = std::move(*opened);
  if (std::unique_ptr<MultiRail> network; device != nullptr && links != nullptr) {
    network = links->release_network();
    if (network != nullptr) device->use_network(std::move(network), [this](const Status& why) { (void)fail(why); });
  }
  abortable.store(device.get(), std::memory_order_release);
  // A failure that came before would have found nobody to tell.
  if (device != nullptr && failed.load(std::memory_order_acquire)) device->abort();
  return {};
}

Status Communicator::Impl::become_ready() {
  Result<Forced> forced = parse_algo(settings::algo());
  if (!forced.ok() && self->rank() == 0) {  // the setting is equal on all ranks
    static std::once_flag warned;
    std::call_once(warned, warn_of_setting, forced.status().message() + "; the policy picks instead");
  }
  Result<Scheduling> scheduling = parse_scheduling(settings::scheduling());  // the settings have checked the word
  plans = std::make_unique<PlanCache>(self->rank(), topology, links.get(), forced.ok() ? *forced : Forced{},
                                      scheduling.ok() ? *scheduling : Scheduling::PerConnection,
                                      static_cast<size_t>(settings::resource_bytes()), device.get());
  if (self->ranks() > 1 && all_adapt(peers, self->rank())) {
    Result<std::shared_ptr<Adaptation>> started = Adaptation::start(
        id, self->rank(), peers, topology, links->local_ranks() == self->ranks() ? links.get() : nullptr);
    if (!started.ok()) return started.status();
    adaptation = std::move(*started);
    plans->use_context(*adaptation);
    if (settings::job_log().empty()) {
      report = RankReport::start(id, self->config().name, self->rank(), self->ranks(), adaptation);
    }
    plans->report_to(report.get());
    next_event = adaptation->next_event();
  }
  if (device == nullptr && links != nullptr && links->segment() != nullptr && links->local_ranks() == self->ranks()) {
    std::vector<bool> same_process;
    for (const Peer& peer : peers) same_process.push_back(peer.process == peers[self->rank()].process);
    shared = std::make_unique<SharedExecution>(*links->segment(), self->rank(), self->ranks(), std::move(same_process));
  }
  if (links != nullptr) JobLevelClient::start();
  timeout = settings::timeout();
  if (device != nullptr && control_plane != nullptr) device_watch = std::make_unique<DeviceWatch>(*this);
  trace = Trace::open(self->rank(), self->config().name.empty() ? id.to_string().substr(0, 8) : self->config().name);
  if (device != nullptr && trace != nullptr) device->trace_into(*trace);
  // With more ranks than cores, whoever spins keeps the one it waits for from running.
  crowded = links != nullptr && links->crowded();
  spins = static_cast<int>(crowded ? std::min<int64_t>(settings::spin(), 20) : settings::spin());
  phase.store(Phase::Ready, std::memory_order_release);
  THESEUS_INFO(kLogInit, "communicator %s%s: rank %d of %d is ready", id.to_string().c_str(),
               self->config().name.empty() ? "" : (" (" + self->config().name + ")").c_str(), self->rank(),
               self->ranks());
  return {};
}

Status Communicator::Impl::flush_before_leaving() {
  if (adaptation != nullptr) {
    const Deadline deadline = Deadline::after(settings::heartbeat_timeout());
    AgreementWait wait;
    (void)adaptation->finish(
        [&] { return deadline.expired() || blocks_agreement(wait).has_value() ? Status::timeout("") : check_alive(); });
  }
  if (links != nullptr) THESEUS_TRY(links->flush(Deadline::after(settings::heartbeat_timeout()).with_cancel(&failed)));
  // As a send on host memory does, the proxy waits for a receiver that is late.
  for (const uint64_t since = now_ns(); device != nullptr;) {
    const Status flushed = device->flush(Deadline::after(kInterruptPollMs * 1e-3));
    if (flushed.ok()) break;
    THESEUS_TRY(check_alive());
    THESEUS_TRY(flushed.code() == Code::Timeout ? check_timeout(now_ns() - since) : flushed);
  }
  return {};
}

// In good order: what was asked for is done, what was sent is on its way, and the others know that this rank leaves.
Status Communicator::Impl::leave(const char* how) {
  (void)drain();  // an interrupt is the failure below
  const std::lock_guard lock(running);
  if (device != nullptr) (void)wait_for_device().ok();
  Status outcome = failed.load(std::memory_order_acquire) ? failure_status() : flush_before_leaving();
  phase.store(Phase::Finalized, std::memory_order_release);
  announce_departure(own_departure(Departure::Kind::Orderly, how));
  if (links != nullptr) links->close();
  if (device != nullptr) device->close_network();
  return outcome;
}

}  // namespace theseus
