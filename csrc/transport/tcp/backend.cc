#include "transport/tcp/backend.h"

#include <algorithm>
#include <atomic>

#include "base/notice.h"
#include "bootstrap/routing.h"
#include "transport/tcp/send_connection.h"

namespace theseus {
namespace {

constexpr unsigned kGenerationBits = 32;  // of Hello::tag; the low bits of Route::delivered follow

}  // namespace

TcpBackend::TcpBackend(ProcessServer& server, const CommId& communicator, int rank, std::vector<Nic> nics)
    : server_(server),
      communicator_(communicator),
      rank_(rank),
      nics_(std::move(nics)),
      inbox_(std::make_shared<Inbox<Incoming>>()) {}

TcpBackend::~TcpBackend() { server_.unregister_handler(communicator_, Purpose::Data, rank_); }

Result<std::unique_ptr<NetBackend>> TcpBackend::open(const CommId& communicator, int rank, int ranks,
                                                     std::vector<Nic> nics) {
  const Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  std::unique_ptr<TcpBackend> backend(new TcpBackend(**server, communicator, rank, std::move(nics)));
  (*server)->register_handler(
      communicator, Purpose::Data, rank,
      [inbox = backend->inbox_, ranks, rails = backend->rails()](const Hello& hello, Socket socket) {
        if (hello.source < 0 || hello.source >= ranks || hello.rail < 0 || hello.rail >= rails) return;
        inbox->put(hello, {std::move(socket), static_cast<uint32_t>(hello.tag >> kGenerationBits)},
                   static_cast<uint32_t>(hello.tag));
      });
  return std::unique_ptr<NetBackend>(std::move(backend));
}

Result<RailAddress> TcpBackend::listen(int rail) {
  const Result<Address> listener = server_.listen_at(nics_[static_cast<size_t>(rail)].addresses.front());
  if (!listener.ok()) return listener.status();
  return address_of(*listener);
}

Address TcpBackend::local_address(int rail, const Address& remote) const {
  // Ranks of one network namespace (shares_loopback()).
  const Address& first = nics_[static_cast<size_t>(rail)].addresses.front();
  if (remote.is_loopback() && !first.is_loopback()) return remote.with_port(0);
  for (const Address& address : nics_[static_cast<size_t>(rail)].addresses) {
    if (address.family() == remote.family()) return address;
  }
  return {};
}

// An address may also be on an interface that carries no traffic, such as lo, so only another rail's interface counts.
void TcpBackend::warn_if_misrouted(const Route& route, const Address& local, const Address& remote) {
  static std::atomic<bool> warned{false};
  if (nics_.size() < 2 || local.is_loopback() || warned.load()) return;
  if (!checked_routes_.emplace(route.rail, route.peer_nic).second) return;
  const std::string& own = nics_[static_cast<size_t>(route.rail)].name;
  const std::string egress = egress_interface(local, remote);
  if (egress == own || std::ranges::count(nics_, egress, &Nic::name) == 0 || warned.exchange(true)) return;
  warn_user("traffic from " + own + " to " + remote.ip_string() + " leaves this host by " + egress +
            ", so the NICs are loaded unevenly: give each NIC a routing table of its own (ip rule add from " +
            local.ip_string() + " table N)");
}

Result<std::string> TcpBackend::describe_path(const Route& route) const {
  const Result<Address> remote = Address::decode(route.address);
  if (!remote.ok()) return remote.status();
  const Address local = local_address(route.rail, *remote);
  if (local.valid()) return local.ip_string() + " - " + remote->to_string();
  return Status::system("interface " + nics_[static_cast<size_t>(route.rail)].name + " (rail " +
                        std::to_string(route.rail) + ") has no address of the same family as " + remote->ip_string() +
                        " of rank " + std::to_string(route.peer) + " (" + route.host + "): see NCCL_SOCKET_FAMILY");
}

std::unique_ptr<SendConnection> TcpBackend::connect(const Route& route, size_t buffer_bytes, double timeout_seconds) {
  const Address remote = Address::decode(route.address).value();  // describe_path() has accepted it
  const Address local = local_address(route.rail, remote);
  warn_if_misrouted(route, local, remote);
  const Hello hello{.communicator = communicator_,
                    .purpose = Purpose::Data,
                    .source = rank_,
                    .destination = route.peer,
                    .rail = route.peer_rail,
                    .channel = route.channel,
                    .tag = route.delivered << kGenerationBits | route.generation};
  return std::make_unique<TcpSendConnection>(
      route,
      TcpConnector(route, local, remote.on_link_of(local), hello, timeout_seconds, static_cast<int>(buffer_bytes)),
      PathMtu(local, remote));
}

uint64_t TcpBackend::arrivals() const { return inbox_->arrivals(); }

std::unique_ptr<RecvConnection> TcpBackend::accept(int peer, int rail, int channel, size_t buffer_bytes) {
  // An earlier generation that has delivered anything has reached this host, but its hello may be unread.
  if (inbox_->holds_reconnection(peer, rail, channel)) flush_arrivals();
  auto [socket, delivered] = inbox_->take(peer, rail, channel);
  if (!socket.valid()) return nullptr;
  socket.set_data_options(static_cast<int>(buffer_bytes));
  std::shared_ptr<ReadPosition>& read = newest_[{peer, rail, channel}];
  if (read == nullptr) read = std::make_shared<ReadPosition>(ReadPosition{.is_final = true});
  predecessors_.push_back({peer, rail, read, delivered});
  std::erase_if(predecessors_,
                [](const Predecessor& each) { return each.read->is_final && each.missing_bytes() <= 0; });
  read = std::make_shared<ReadPosition>(ReadPosition{.bytes = delivered});
  return std::make_unique<TcpRecvConnection>(std::move(socket), read);
}

void TcpBackend::wait_for_arrival(WaitSet& waits) { waits.readable(inbox_->event()); }

void TcpBackend::reset_arrival_event() { inbox_->reset_event(); }

void TcpBackend::flush_arrivals() { server_.flush_arrivals(); }

Status TcpBackend::status() const {
  for (const Predecessor& each : predecessors_) {
    if (!each.read->is_final || each.missing_bytes() <= 0) continue;
    return Status::remote("a connection from rank " + std::to_string(each.peer) + " to rank " + std::to_string(rank_) +
                          " on rail " + std::to_string(each.rail) + " broke and lost " +
                          std::to_string(each.missing_bytes()) +
                          " bytes that TCP had acknowledged: look for a proxy that terminates connections, such as "
                          "that of a service mesh, and let the job's traffic bypass it");
  }
  return inbox_->status();
}

}  // namespace theseus
