#include "runtime/init.h"

#include <algorithm>
#include <limits>
#include <map>
#include <mutex>

#include "base/env.h"
#include "base/log.h"
#include "base/notice.h"
#include "base/os/interrupt.h"
#include "base/os/per_process.h"
#include "bootstrap/interfaces.h"
#include "bootstrap/process_server.h"
#include "bootstrap/rendezvous/rendezvous.h"
#include "engines/set/describe_self.h"
#include "hot_swap/job_name.h"
#include "ranks/joins.h"
#include "ranks/known_hosts.h"
#include "ranks/priority/job_level.h"
#include "runtime/impl.h"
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

// Takes a communicator from the rendezvous to its first call.
class Bootstrap {
 public:
  Bootstrap(Communicator::Impl& impl, const Deadline& deadline)
      : impl_(impl), team_(impl.team), deadline_(impl.state.until_aborted(deadline)) {}

  Status run(const UniqueId& unique_id) {
    THESEUS_TRY(check_not_forked());
    const std::string& lineage = impl_.config.lineage;
    if (!lineage.empty()) expect_successors();
    team_.is_replaceable = !lineage.empty();
    if (team_.ranks > 1) {
      THESEUS_TRY(exchange_peers(unique_id));
      THESEUS_TRY(impl_.control.connect(deadline_, impl_.next_request));
      if (impl_.engines.follows_buffers())
        impl_.memory_kinds.start(*impl_.control.plane(), team_.rank, team_.ranks, team_.settings.init_timeout());
    } else {
      THESEUS_TRY(team_.settings.status());
      team_.id = random_id();
      // A job of one rank has begun too, and keeps its name when it meets another.
      if (lineage.empty() && is_given_name(settings::job_id()))
        assume_job_name({settings::job_id(), false, UINT64_MAX});
    }
    agree_on_settings();
    THESEUS_TRY(impl_.engines.start(deadline_));
    if (team_.ranks > 1) JobLevelClient::start();
    if (!lineage.empty()) note_successor(lineage, generation_of(team_));
    impl_.state.enter(Phase::Ready);
    const std::string& name = impl_.config.name;
    THESEUS_INFO(kLogInit, "communicator %s%s: rank %d of %d is ready", team_.id.to_string().c_str(),
                 name.empty() ? "" : (" (" + name + ")").c_str(), team_.rank, team_.ranks);
    return {};
  }

  // Whether the rendezvous is over. From any thread.
  bool met() const { return met_; }

 private:
  void agree_on_settings() {
    std::vector<WantedSettings> wanted;
    wanted.reserve(team_.peers.size());
    for (const Peer& peer : team_.peers) wanted.push_back(peer.wanted);
    if (wanted.empty()) wanted.push_back(wanted_settings(impl_.config));
    team_.agreed = AgreedSettings::of(wanted, impl_.config.is_torch_group);
    if (is_first_of_its_job(team_.peers, team_.rank))
      std::ranges::for_each(team_.agreed.warnings, warn_of_setting_once);
  }

  // A rank that cannot describe itself tells the others why.
  Status exchange_peers(const UniqueId& unique_id) {
    if (impl_.config.gloo_names.empty()) note_root_of(unique_id);
    const JoinTerms terms{team_.settings.join_secret(), impl_.config.is_torch_group && !team_.is_replaceable};
    const Status serving = team_.settings.status().ok() ? BufferOwners::instance().serve() : team_.settings.status();
    const Result<Peer> own = serving.ok() ? describe_self(impl_.config) : serving;
    if (!own.ok()) {
      report_failed_start(unique_id, team_.rank, team_.ranks, own.status(), deadline_, terms.secret);
      return own.status();
    }
    const Result<RendezvousResult> result =
        rendezvous(unique_id, team_.rank, team_.ranks, encode(*own), deadline_, terms);
    if (!result.ok()) return result.status();
    met_ = true;
    team_.id = result->communicator;
    for (const std::string& blob : result->blobs) {
      Result<Peer> peer = decode_peer(blob);
      if (!peer.ok()) return peer.status();
      team_.peers.push_back(std::move(*peer));
    }
    team_.links_jobs = links_jobs(team_.peers);
    BufferOwners::instance().learn(team_.peers, impl_.config.patience);
    if (own->adapts) note_communicator(team_.peers, team_.rank);
    return {};
  }

  Communicator::Impl& impl_;
  Team& team_;
  const Deadline deadline_;
  std::atomic<bool> met_{false};
};

}  // namespace

Generation generation_of(const Team& team) {
  Generation generation{team.id, {}, team.rank};
  for (const Peer& peer : team.peers) generation.hosts.push_back(peer.host);
  return generation;
}

Status join(Communicator::Impl& impl, const UniqueId& unique_id, const Deadline& deadline, const ParentRanks& parent) {
  Bootstrap bootstrap(impl, deadline);
  const auto run = [&] { return bootstrap.run(unique_id); };
  if (impl.team.ranks == 1 || (parent.departures == nullptr && !interruptible())) return run();
  return run_joins({{&impl.state, run}}, [&]() -> Status {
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
