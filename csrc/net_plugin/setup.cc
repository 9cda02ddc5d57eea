#include "net_plugin/setup.h"

#include <cstring>
#include <unordered_map>

#include "base/env.h"
#include "net_plugin/abi.h"
#include "transport/connector.h"

namespace theseus::nccl_net {
namespace {

// The last character is the version of the handle, the control frames and the pieces.
constexpr std::string_view kHandleMagic = "THESNET1";

struct Handle {
  Id128 listener;  // a secret: knowing it is what allows to connect
  Address server;
};

Result<Handle> read_handle(const void* bytes) {
  WireReader in({static_cast<const char*>(bytes), kHandleBytes});
  const bool ours = in.raw(kHandleMagic.size()) == kHandleMagic;
  const Id128 listener{in.number<uint64_t>(), in.number<uint64_t>()};
  const Result<Address> server = Address::decode(in.raw(Address::kWireBytes));
  if (ours && server.ok() && server->valid()) return Handle{listener, *server};
  return Status::usage(
      "the handle is not from this version of the Theseus plugin: give all ranks the same NCCL_NET_PLUGIN and release");
}

// A listener may accept several connections, which the tags of their hellos tell apart.
CommId id_of(const Hello& hello) { return derive_id(hello.communicator, "connection " + std::to_string(hello.tag)); }

// One connection, from the first call of connect() to the last.
class Attempt {
 public:
  explicit Attempt(const Handle& handle)
      : route_{kReceiver, handle.server.ip_string(), {}, 0, 0, {}, "set-up at " + handle.server.to_string()},
        hello_{.communicator = handle.listener,
               .purpose = Purpose::NetPlugin,
               .source = kSender,
               .destination = kReceiver,
               .tag = random_id().low},
        connector_(route_, {}, handle.server, hello_, settings::heartbeat_timeout(), 0) {}
  ~Attempt() {
    if (control_ != nullptr) control_->close();
  }
  Attempt(const Attempt&) = delete;
  Attempt& operator=(const Attempt&) = delete;

  Result<std::shared_ptr<Control>> advance(const Device& device) {
    abandoned_ = Deadline::after(settings::init_timeout());
    if (control_ == nullptr) {
      const Result<bool> connected = connector_.advance();
      if (!connected.ok()) return connected.status();
      if (!*connected) return std::shared_ptr<Control>();
      control_ = Control::open(device, id_of(hello_), kSender, connector_.take_socket());
      answer_ = Deadline::after(settings::init_timeout());
    }
    const Result<std::vector<Peer>> peers = control_->peers();
    if (!peers.ok()) return Status::remote("cannot connect to " + route_.host + ": " + peers.status().message());
    if (!peers->empty()) return std::exchange(control_, nullptr);
    if (!answer_.expired()) return std::shared_ptr<Control>();
    return Status::remote("the process at " + route_.host + " has not answered within THESEUS_INIT_TIMEOUT");
  }
  // NCCL does not say so when it gives up.
  bool abandoned() const { return abandoned_.expired(); }

 private:
  const Route route_;
  const Hello hello_;
  TcpConnector connector_;
  std::shared_ptr<Control> control_;
  Deadline answer_ = Deadline::never();
  Deadline abandoned_ = Deadline::never();
};

}  // namespace

Listener::Listener(const Device& device, void* handle) : device_(device) {
  WireWriter out;
  out.raw(kHandleMagic).number(id_.high).number(id_.low).raw(device.self.server.front().encode());
  std::string bytes = out.take();
  bytes.resize(kHandleBytes);
  bytes.copy(static_cast<char*>(handle), kHandleBytes);
  const auto arrive = [&device, arrived = arrived_](const Hello& hello, Socket socket) {
    const std::lock_guard lock(arrived->mutex);
    arrived->controls.push_back(Control::open(device, id_of(hello), kReceiver, std::move(socket)));
  };
  device.server->register_handler(id_, Purpose::NetPlugin, kReceiver, arrive);
}

Listener::~Listener() {
  device_.server->loop().run([this] { device_.server->unregister_handler(id_, Purpose::NetPlugin, kReceiver); });
  for (const std::shared_ptr<Control>& control : arrived_->controls) control->close();
}

Result<std::shared_ptr<Control>> Listener::accept() {
  const std::lock_guard lock(arrived_->mutex);
  if (arrived_->controls.empty()) return std::shared_ptr<Control>();
  const Result<std::vector<Peer>> peers = arrived_->controls.front()->peers();
  if (peers.ok() && peers->empty()) return std::shared_ptr<Control>();
  std::shared_ptr<Control> control = std::move(arrived_->controls.front());
  arrived_->controls.pop_front();
  if (!peers.ok()) return peers.status();
  return control;
}

Result<std::shared_ptr<Control>> connect_to(const Device& device, const void* handle) {
  const Result<Handle> target = read_handle(handle);
  if (!target.ok()) return target.status();
  static auto& mutex = *new std::mutex;
  static auto& attempts = *new std::unordered_map<Id128, Attempt>;  // by listener
  const std::lock_guard lock(mutex);
  const auto [attempt, is_new] = attempts.try_emplace(target->listener, *target);
  Result<std::shared_ptr<Control>> control = attempt->second.advance(device);
  if (!control.ok() || *control != nullptr) attempts.erase(attempt);
  if (is_new) std::erase_if(attempts, [](const auto& each) { return each.second.abandoned(); });
  return control;
}

}  // namespace theseus::nccl_net
