#include "profiler/meeting.h"

#include <cstdlib>
#include <thread>

#include "base/env.h"
#include "base/notice.h"
#include "base/os/thread.h"
#include "bootstrap/interfaces.h"
#include "bootstrap/process_server.h"
#include "bootstrap/rendezvous/rendezvous.h"
#include "context/agreement_tree.h"
#include "engines/set/describe_self.h"
#include "profiler/own_rails.h"
#include "profiler/site_profiler.h"
#include "transport/process_nics.h"
#include "transport/rail_map.h"

namespace theseus::profiler {
namespace {

// Above Linux's ephemeral ports, and far from those that jobs choose. theseus_py/cli/profiler.py has the same.
constexpr long kFirstPort = 61000;
constexpr long kPorts = 4000;
// All ranks are inside NCCL's own start, but the root host may have no communicator yet.
constexpr double kMeetingSeconds = 60;

// Only the first process of the root host gets the port. Many hosts resolve their own name to 127.0.1.1.
void offer_to_serve(const Address& root, const Peer& own) {
  ProcessServer& server = **ProcessServer::get();
  if (!start_rendezvous_service().ok() || !server.listen_at(root).ok() || !root.is_loopback()) return;
  for (const Address& address : own.server) (void)server.listen_at(address.with_port(root.port())).ok();
}

// NCCL may send through any NIC of the host, so those of the other ranks are listed too.
Status describe_host(const std::vector<Peer>& peers, int rank) {
  static auto& mutex = *new std::mutex;
  const std::lock_guard lock(mutex);
  if (net_plugin_counts_flows() || !own_rails().empty()) return {};
  adopt_backups(peers, rank);
  const Result<std::vector<ProcessNic>> nics = process_nics();
  if (!nics.ok()) return nics.status();
  std::vector<RailDescription> rails;
  for (const ProcessNic& each : *nics) {
    const bool idle = each.backup || each.origin == Attachment::Origin::Doubtful;
    rails.push_back({each.id, each.nic.name, each.listener.ip_string(), 0, idle, static_cast<uint32_t>(rails.size())});
  }
  describe_rails(rails);
  return {};
}

Result<std::vector<Address>> root_addresses() {
  const std::string place = meeting_place();
  if (place.empty()) return Status::usage("no launcher has set MASTER_ADDR");
  Result<std::vector<Address>> root = Address::resolve(place);
  if (root.ok() && root->front().port() == 0) return Status::argument("'" + place + "' is not host:port");
  return root;
}

}  // namespace

std::string meeting_place() {
  if (!settings::profiler_root().empty()) return settings::profiler_root();
  const char* const given = std::getenv("MASTER_ADDR");
  const char* const port = std::getenv("MASTER_PORT");
  const std::string host = given == nullptr ? "" : given;
  if (host.empty()) return "";
  const bool needs_brackets = host.find(':') != std::string::npos && host.front() != '[';
  const long number = port == nullptr ? 0 : std::strtol(port, nullptr, 10);
  return (needs_brackets ? "[" + host + "]" : host) + ":" + std::to_string(kFirstPort + number % kPorts);
}

std::shared_ptr<Meeting> Meeting::start(const Identity& identity) {
  auto meeting = std::make_shared<Meeting>(identity);
  std::thread([meeting] {
    become_library_thread("theseus-meet");
    const Status status = meeting->run();
    static std::once_flag warned;
    if (status.ok() || meeting->stopped_ || meeting->identity_.rank != 0) return;
    std::call_once(warned, warn_user,
                   "the profiler cannot connect the job's hosts, so no NIC is watched and theseus diagnose sees only "
                   "its own host: " +
                       status.message() +
                       "; set THESEUS_PROFILER_ROOT on all ranks to host:port, a free port of one of these hosts");
  }).detach();
  return meeting;
}

Status Meeting::run() {
  const Result<std::vector<Address>> root = root_addresses();
  if (root.ok()) note_root(root->front().ip_string());
  CommConfig config;
  config.host_memory = true;
  THESEUS_TRY(config.settings.status());
  const Result<Peer> own = describe_self(config);
  if (!own.ok()) return own.status();
  if (root.ok()) offer_to_serve(root->front(), *own);
  CommId id = derive_id({identity_.hash, 0}, "profiler");
  if (identity_.hosts == 1) return introduce(id, 0, {*own});
  const Result<std::vector<Peer>> peers = root.ok() ? exchange(*own, *root, id) : root.status();
  if (!peers.ok()) {
    THESEUS_TRY(introduce(id, 0, {*own}));
    return peers.status();
  }
  HostsByRank hosts = note_hosts(*peers);
  THESEUS_TRY(describe_host(*peers, identity_.rank));
  {
    const std::lock_guard lock(mutex_);
    hosts_ = std::move(hosts);
  }
  return introduce(id, identity_.rank, *peers);
}

// `id` is the secret, and becomes the id that the rendezvous has drawn.
Result<std::vector<Peer>> Meeting::exchange(const Peer& own, const std::vector<Address>& root, CommId& id) {
  const Result<RendezvousResult> met = rendezvous(derive_unique_id(id, root), identity_.rank, identity_.ranks,
                                                  encode(own), Deadline::after(kMeetingSeconds).with_cancel(&stopped_));
  if (!met.ok()) return met.status();
  id = met->communicator;
  std::vector<Peer> peers;
  for (const std::string& blob : met->blobs) {
    Result<Peer> peer = decode_peer(blob);
    if (!peer.ok()) return peer.status();
    peers.push_back(std::move(*peer));
  }
  return peers;
}

Status Meeting::introduce(const CommId& id, int rank, const std::vector<Peer>& peers) {
  const Topology topology = topology_of(peers);
  const AgreementTree tree = agreement_trees(topology.host_of_rank)[static_cast<size_t>(rank)];
  std::vector<int> neighbours = tree.children;
  if (tree.parent >= 0) neighbours.push_back(tree.parent);
  Status status;
  EventLoop& loop = (*ProcessServer::get())->loop();
  loop.run([&] {
    if (stopped_) return;
    if (links_jobs(peers)) {
      connected_ = ConnectedHosts::of_partners(peers, rank, nullptr);
      return;
    }
    connected_ = ConnectedHosts::of_job(peers, nullptr);
    // A message may come before the membership has started.
    const auto receive = [&loop, weak = weak_from_this()](int from, AgreementLinks::Kind, std::string bytes) {
      loop.post([weak, from, bytes = std::move(bytes)] {
        if (const auto self = weak.lock(); self && self->membership_) self->membership_->receive(from, bytes);
      });
    };
    Result<std::unique_ptr<AgreementLinks>> links = AgreementLinks::open(id, rank, peers, receive);
    status = links.status();
    if (!links.ok()) return;
    links_ = std::move(*links);
    membership_ = Membership::start(id, rank, peers, topology, neighbours, [this](int to, std::string bytes) {
      links_->send(to, AgreementLinks::Kind::Member, std::move(bytes));
    });
  });
  return status;
}

void Meeting::stop() {
  stopped_ = true;
  if (membership_ != nullptr) std::exchange(membership_, nullptr)->stop();
  links_ = nullptr;
  connected_ = nullptr;
}

HostsByRank Meeting::hosts() const {
  const std::lock_guard lock(mutex_);
  return hosts_;
}

}  // namespace theseus::profiler
