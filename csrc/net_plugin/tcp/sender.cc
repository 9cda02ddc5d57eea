#include "net_plugin/tcp/sender.h"

#include <algorithm>
#include <cstring>

#include "base/log.h"
#include "net_plugin/paths.h"

namespace theseus::nccl_net {
namespace {

constexpr double kCloseSeconds = 2;
constexpr long kCloseSleepNs = 1'000'000;
// Longer than a delayed acknowledgement takes.
constexpr uint64_t kTcpWindowNs = 50'000'000;
// A backlog is sampled, so a path that shows none may still have been busy for this part of the time.
constexpr uint64_t kUnseenBacklog = 16;

}  // namespace

void TcpSender::close() {
  if (network_ != nullptr && requests_.empty()) {
    const Deadline deadline = Deadline::after(kCloseSeconds);
    const auto unsettled = [](const Path& path) { return path.port != nullptr && path.port->unsettled(); };
    while (network_->progress().ok() && std::ranges::any_of(ports_, unsettled) && !control_->other_has_left() &&
           !deadline.expired()) {
      network_->wait(kCloseSleepNs);
    }
    network_->shut_down();
  }
  TcpEnd::close();
}

Status TcpSender::open_ports() {
  for (size_t index = 0; index < ports_.size(); ++index) {
    Path& path = ports_[index];
    if (path.port != nullptr || (shares_->wanted() >> index & 1) == 0) continue;
    const Result<SendPort*> port = network_->send_port(kReceiver, rails_[index], 0);
    if (!port.ok()) return port.status();
    path.port = static_cast<RailSendPort*>(*port);
    path.acknowledged = path.port->flow().acknowledged.load(std::memory_order_relaxed);
    path.backlogged_ns = path.port->flow().backlogged_ns.load(std::memory_order_relaxed);
  }
  return {};
}

// Failover restores a path that it avoids once that has drained and was left alone for some seconds.
PathSet TcpSender::usable() const {
  PathSet paths = 0;
  for (size_t index = 0; index < ports_.size(); ++index) {
    RailSendPort* const port = ports_[index].port;
    if (port != nullptr && port->sender().open() && !port->window().paused()) paths |= PathSet{1} << index;
  }
  return paths;
}

// Flows count all connections of the process to that host, and leave out the time in which a receiver had no room.
void TcpSender::review_shares(uint64_t now) {
  const uint64_t elapsed_ns = std::min(now - std::exchange(reviewed_at_ns_, now), kTcpWindowNs);
  for (size_t index = 0; index < ports_.size(); ++index) {
    Path& path = ports_[index];
    if (path.port == nullptr) continue;
    const uint64_t acknowledged = path.port->flow().acknowledged.load(std::memory_order_relaxed);
    const uint64_t backlogged_ns = path.port->flow().backlogged_ns.load(std::memory_order_relaxed);
    const uint64_t sure_ns = backlogged_ns - std::exchange(path.backlogged_ns, backlogged_ns);
    const uint64_t bytes = acknowledged - std::exchange(path.acknowledged, acknowledged);
    Usage& usage = shares_->usage(index);
    usage.bytes += bytes;
    usage.sure_ns += sure_ns;
    usage.busy_ns += std::max(sure_ns, elapsed_ns / kUnseenBacklog);
    usage.parts = static_cast<uint32_t>(std::min<uint64_t>(usage.bytes / kPieceBytes, UINT32_MAX));
  }
  const bool spilled = shares_->spilling();
  shares_->review(now, usable());
  if (shares_->spilling() == spilled) return;
  THESEUS_INFO(kLogNet, "the path to %s %s", ports_[0].port->route().describe().c_str(),
               spilled ? "carries its connection alone again" : "is slow, so other NICs share its messages");
}

Status TcpSender::advance() {
  if (shares_ == nullptr) {
    shares_ = std::make_unique<Shares>(paths_.size(), fastest_link(*control_, paths_), kTcpWindowNs);
    ports_.resize(paths_.size());
  }
  THESEUS_TRY(open_ports());
  if (priority_.update()) network_->set_urgency(priority_.urgency());
  const Status status = network_->progress();
  for (Path& path : ports_) settle(path);
  THESEUS_TRY(status);
  if (control_->other_has_left() &&
      !std::ranges::all_of(requests_, [](const auto& each) { return each.second.done; })) {
    return receiver_has_left();
  }
  if (ports_[0].port->window().paused() || ports_[0].port->lost()) shares_->spill();
  if (const uint64_t now = now_ns(); shares_->review_due(now)) review_shares(now);
  while (divided_ != posted_) divide(requests_.at(divided_++));
  for (Path& path : ports_) {
    while (send_piece(path)) settle(path);
  }
  needs_calls_ = network_->pending();
  // With nothing pending this does not wait. It leaves failover to the watch thread until the next call.
  return needs_calls_ ? Status() : network_->flush(Deadline::never());
}

// The own port takes what no other can, since failover finds a way for it.
void TcpSender::divide(Transfer& request) {
  const auto bytes = static_cast<uint32_t>(request.bytes);
  const PathSet paths = std::max(usable(), kOwnPath);
  if (bytes == 0) return ports_[shares_->pick(0, paths)].parts.push_back({&request, 0, 0});
  const Shares::Parts parts = shares_->divide(bytes, paths);
  for (size_t index = 0, offset = 0; offset < bytes; offset += parts[index++]) {
    if (parts[index] > 0) ports_[index].parts.push_back({&request, offset, parts[index]});
  }
}

bool TcpSender::send_piece(Path& path) {
  if (path.parts.empty() || path.waiting.has_value()) return false;
  auto& [request, offset, left] = path.parts.front();
  const size_t bytes = std::min(kPieceBytes, left);
  auto* const slot = static_cast<uint8_t*>(path.port->acquire(sizeof(PieceHeader) + bytes));
  if (slot == nullptr) return false;
  const PieceHeader header{request->message, static_cast<uint32_t>(request->bytes), static_cast<uint32_t>(offset)};
  std::memcpy(slot, &header, sizeof header);
  std::copy_n(request->data + offset, bytes, slot + sizeof header);
  path.port->commit(sizeof header + bytes);
  path.waiting = {request, offset, bytes};
  offset += bytes;
  left -= bytes;
  if (left == 0) path.parts.pop_front();
  return true;
}

// A send is done when the backend has all its pieces. Waiting for their acknowledgement would add a delayed one to the
// time of every small message.
void TcpSender::settle(Path& path) {
  if (!path.waiting.has_value() || path.port->pending()) return;
  Transfer& request = *path.waiting->request;
  request.moved += path.waiting->bytes;
  request.done = request.moved == request.bytes;
  path.waiting.reset();
}

}  // namespace theseus::nccl_net
