#include "net_plugin/control.h"

#include <set>

#include "base/env.h"
#include "transport/rail_map.h"

namespace theseus::nccl_net {
namespace {

enum FrameKind : uint32_t {
  kPeer = 1,
  kIntroduce,  // from the sender: this connection introduces the agents
  kMember,     // of Membership
};
constexpr size_t kMaxControlBytes = 1 << 20;

// The hosts whose agents a connection of this process introduces. One for each is enough. For the watch thread.
std::set<std::string>& introduced_hosts() {
  static auto& hosts = *new std::set<std::string>;
  return hosts;
}

// NCCL does not tell which processes form a job, so without a name the ranks of a host would not share an agent.
bool has_agent(const Peer& peer) { return peer.adapts && !peer.job.empty(); }

}  // namespace

std::shared_ptr<Control> Control::open(const Device& device, const CommId& id, int rank, Socket socket) {
  auto control = std::make_shared<Control>(device, id, rank);
  EventLoop& loop = device.server->loop();
  loop.post([control, &loop, socket = std::make_shared<Socket>(std::move(socket))] {
    control->frames_ = FrameConnection::open(loop, std::move(*socket), kMaxControlBytes, kMaxControlBytes,
                                             {[control](const Frame& frame) { control->take(frame); },
                                              [control](const std::string& why) { control->end(why); }});
    control->frames_->send(kPeer, encode(control->device_.self));
  });
  return control;
}

// Destructors call this, and shared_from_this() may throw.
void Control::close() {
  device_.server->loop().post([self = weak_from_this().lock()] { self->end("it was closed here"); });
}

Result<std::vector<Peer>> Control::peers() const {
  const bool left = other_has_left();
  const std::lock_guard lock(mutex_);
  if (!peers_.empty() || !left) return peers_;
  return Status::remote("the other end no longer listens, or runs another version of Theseus: " +
                        departures_->message_of(1 - rank_));
}

void Control::take(const Frame& frame) {
  if (frame.type == kPeer && peers_.empty()) {
    Result<Peer> other = decode_peer(frame.payload);
    if (!other.ok()) return end(other.status().message());
    if (other->server.empty() || other->backups >= other->rails.size()) return end("it names no NIC");
    meet(std::move(*other));
  } else if (frame.type == kIntroduce && rank_ == kReceiver && !peers_.empty() && membership_ == nullptr) {
    introduce_agents();
  } else if (frame.type == kMember && membership_ != nullptr) {
    membership_->receive(1 - rank_, frame.payload);
  } else {
    end("it has sent an unexpected message");
  }
}

void Control::meet(Peer other) {
  {
    const std::lock_guard lock(mutex_);
    peers_.assign(2, device_.self);
    peers_[1 - rank_] = std::move(other);
  }
  const Peer& own = peers_[kSender];
  const Peer& receiver = peers_[kReceiver];
  if (rank_ != kSender || own.host == receiver.host || !has_agent(own) || !has_agent(receiver)) return;
  if (!settings::job_log().empty() || !introduced_hosts().insert(receiver.host).second) return;
  frames_->send(kIntroduce, {});
  introduce_agents();
}

void Control::introduce_agents() {
  const auto send = [frames = frames_](int /*to*/, const std::string& bytes) { frames->send(kMember, bytes); };
  membership_ = Membership::start(id_, rank_, peers_, topology_of(peers_), {1 - rank_}, send);
}

void Control::end(const std::string& why) {
  departures_->add(1 - rank_, {Departure::Kind::Abnormal, why});
  if (frames_ != nullptr) frames_->close();
  if (membership_ == nullptr) return;
  std::exchange(membership_, nullptr)->stop();
  if (rank_ == kSender) introduced_hosts().erase(peers_[kReceiver].host);
}

}  // namespace theseus::nccl_net
