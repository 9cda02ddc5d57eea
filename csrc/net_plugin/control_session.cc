#include "net_plugin/control_session.h"

#include <algorithm>
#include <unordered_map>

#include "base/env.h"
#include "net_plugin/control.h"

namespace theseus::nccl_net {
namespace {

enum SessionFrameKind : uint32_t {
  kConnect = 1,  // the listener's id
  kDisconnect,   // why
};
constexpr size_t kMaxControlBytes = 1 << 20;
constexpr size_t kMaxKeptControlBytes = 256 << 20;

std::unordered_map<Id128, ControlSession::OnConnection>& session_listeners() {
  static auto& listeners = *new std::unordered_map<Id128, ControlSession::OnConnection>;
  return listeners;
}

std::map<std::string, std::weak_ptr<ControlSession>>& dialled_sessions() {
  static auto& sessions = *new std::map<std::string, std::weak_ptr<ControlSession>>;
  return sessions;
}

std::string destination_of(const Process& process, const std::vector<Address>& addresses) {
  return encode_addresses(process.self.server) + encode_addresses(addresses);
}

}  // namespace

// Until a session has been answered, its further sockets come to the listener too.
void ControlSession::listen(const Process& process, const Id128& listener, OnConnection on_connection) {
  using Known = std::map<std::pair<int32_t, int32_t>, std::shared_ptr<FrameSession>>;
  session_listeners()[listener] = std::move(on_connection);
  const auto arrive = [&process, known = std::make_shared<Known>()](const Hello& hello, Socket socket) {
    std::shared_ptr<FrameSession>& frames = (*known)[{hello.rail, hello.channel}];
    if (frames != nullptr)
      return frames->is_open() ? frames->offer(hello, std::move(socket)) : FrameSession::refuse(socket);
    const auto session = std::make_shared<ControlSession>();
    frames = session->frames_ = FrameSession::accept(*process.server, hello, std::move(socket), session->options());
  };
  process.server->register_handler(listener, Purpose::NetPlugin, kReceiver, arrive);
}

void ControlSession::stop_listening(const Process& process, const Id128& listener) {
  session_listeners().erase(listener);
  process.server->unregister_handler(listener, Purpose::NetPlugin, kReceiver);
}

std::shared_ptr<ControlSession> ControlSession::find(const Process& process, const std::vector<Address>& addresses) {
  const auto found = dialled_sessions().find(destination_of(process, addresses));
  return found == dialled_sessions().end() ? nullptr : found->second.lock();
}

// A listener may get several sessions, which the rail and channel of their hellos tell apart.
std::shared_ptr<ControlSession> ControlSession::dial(const Process& process, const std::vector<Address>& addresses,
                                                     const Id128& listener) {
  const Id128 random = random_id();
  const Hello hello{.communicator = listener,
                    .purpose = Purpose::NetPlugin,
                    .source = kSender,
                    .destination = kReceiver,
                    .rail = static_cast<int32_t>(random.high),
                    .channel = static_cast<int32_t>(random.low)};
  auto session = std::make_shared<ControlSession>();
  FrameSession::Options options = session->options();
  options.addresses = addresses;
  session->frames_ = FrameSession::dial(*process.server, hello, {}, std::move(options));
  session->destination_ = destination_of(process, addresses);
  dialled_sessions()[session->destination_] = session;
  return session;
}

// The callbacks own this object until end().
FrameSession::Options ControlSession::options() {
  const auto self = shared_from_this();
  FrameSession::Options options;
  options.max_frame_bytes = kMaxControlBytes;
  options.max_kept_bytes = kMaxKeptControlBytes;
  options.timeout = settings::heartbeat_timeout();
  options.sets_up = true;
  options.on_frame = [self](const Frame& frame) { self->take(frame); };
  options.on_heartbeat = [self] { self->on_heartbeat(); };
  options.awaits_peer = [self] {
    return self->users_.empty() ||
           std::ranges::any_of(self->users_, [](const auto& each) { return each.second->awaits_peer(); });
  };
  options.on_end = [self](FrameSession::End, const std::string& why) { self->end(why); };
  return options;
}

void ControlSession::connect(uint64_t number, const Id128& listener) {
  send(number, kConnect, WireWriter().number(listener.high).number(listener.low).take());
}

void ControlSession::remove(uint64_t number) {
  if (users_.erase(number) == 0) return;
  send(number, kDisconnect, "it closed the connection");
  close_if_unused();
}

void ControlSession::send(uint64_t number, uint32_t type, std::string_view payload) {
  // A copy, since this may end it.
  if (const auto frames = frames_) frames->send(type, WireWriter().number(number).raw(payload).take());
}

// Frames of a connection that has ended here may still come.
void ControlSession::take(const Frame& frame) {
  WireReader in(frame.payload);
  const auto number = in.number<uint64_t>();
  const auto found = users_.find(number);
  if (found == users_.end()) {
    if (frame.type != kConnect) return;
    const auto listener = session_listeners().find({in.number<uint64_t>(), in.number<uint64_t>()});
    if (listener != session_listeners().end()) return listener->second(shared_from_this(), number);
    send(number, kDisconnect, "it has closed the listener");
    return close_if_unused();
  }
  const std::shared_ptr<User> user = found->second;
  if (frame.type != kDisconnect) return user->take({frame.type, in.raw(in.left())});
  users_.erase(found);
  user->on_end(in.raw(in.left()), /*is_lost=*/false);
  close_if_unused();
}

// The first user may have vanished before it has connected.
void ControlSession::on_heartbeat() {
  if (frames_->overdue()) close_if_unused();
  for (const auto& [number, user] : std::map(users_)) {
    if (users_.contains(number)) user->on_heartbeat();
  }
}

void ControlSession::close_if_unused() {
  if (users_.empty()) end("");
}

void ControlSession::end(const std::string& why) {
  if (frames_ == nullptr) return;
  const auto self = shared_from_this();
  dialled_sessions().erase(destination_);
  std::exchange(frames_, nullptr)->close();
  for (const auto& [number, user] : std::exchange(users_, {})) user->on_end(why, /*is_lost=*/true);
}

}  // namespace theseus::nccl_net
