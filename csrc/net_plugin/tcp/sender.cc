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
  if (network_ != nullptr && !has_requests()) {
    const Deadline deadline = Deadline::after(kCloseSeconds);
    while (network_->progress().ok() && has_unsettled_port() && !control_->other_has_left() && !deadline.expired()) {
      network_->wait(kCloseSleepNs);
    }
    network_->shut_down();
  }
  TcpEnd::close();
}

bool TcpSender::has_unsettled_port() const {
  const auto unsettled = [](const Path& path) { return path.port != nullptr && path.port->unsettled(); };
  return std::ranges::any_of(channels_,
                             [&](const auto& each) { return std::ranges::any_of(each.second.paths, unsettled); });
}

void TcpSender::add(int channel, Transfer& transfer) {
  if (!channels_.contains(channel)) {
    channels_.emplace(channel, Channel{Shares(paths_.size(), fastest_link(*control_, paths_), kTcpWindowNs),
                                       std::vector<Path>(paths_.size())});
  }
  Channel& own = channels_.at(channel);
  transfer.message = own.posted++;
  own.undivided.push_back(&transfer);
}

Status TcpSender::open_ports(int number, Channel& channel) {
  for (size_t index = 0; index < channel.paths.size(); ++index) {
    Path& path = channel.paths[index];
    if (path.port != nullptr || (channel.shares.wanted() >> index & 1) == 0) continue;
    const Result<SendPort*> port = network_->send_port(kReceiver, rails_[index], number);
    if (!port.ok()) return port.status();
    path.port = static_cast<RailSendPort*>(*port);
    path.acknowledged = path.port->flow().acknowledged.load(std::memory_order_relaxed);
    path.backlogged_ns = path.port->flow().backlogged_ns.load(std::memory_order_relaxed);
  }
  return {};
}

// Failover restores a path that it avoids once that has drained and was left alone for some seconds.
PathSet TcpSender::Channel::usable() const {
  PathSet found = 0;
  for (size_t index = 0; index < paths.size(); ++index) {
    RailSendPort* const port = paths[index].port;
    if (port != nullptr && port->sender().open() && !port->window().paused()) found |= PathSet{1} << index;
  }
  return found;
}

// Flows count all connections of the process to that host, and leave out the time in which a receiver had no room.
void TcpSender::Channel::review_shares(uint64_t now) {
  const uint64_t elapsed_ns = std::min(now - std::exchange(reviewed_at_ns, now), kTcpWindowNs);
  for (size_t index = 0; index < paths.size(); ++index) {
    Path& path = paths[index];
    if (path.port == nullptr) continue;
    const uint64_t acknowledged = path.port->flow().acknowledged.load(std::memory_order_relaxed);
    const uint64_t backlogged_ns = path.port->flow().backlogged_ns.load(std::memory_order_relaxed);
    const uint64_t sure_ns = backlogged_ns - std::exchange(path.backlogged_ns, backlogged_ns);
    const uint64_t bytes = acknowledged - std::exchange(path.acknowledged, acknowledged);
    Usage& usage = shares.usage(index);
    usage.bytes += bytes;
    usage.sure_ns += sure_ns;
    usage.busy_ns += std::max(sure_ns, elapsed_ns / kUnseenBacklog);
    usage.parts = static_cast<uint32_t>(std::min<uint64_t>(usage.bytes / kPieceBytes, UINT32_MAX));
  }
  const bool spilled = shares.spilling();
  shares.review(now, usable());
  if (shares.spilling() == spilled) return;
  THESEUS_INFO(kLogNet, "the path to %s %s", paths[0].port->route().describe().c_str(),
               spilled ? "carries its connection alone again" : "is slow, so other NICs share its messages");
}

Status TcpSender::advance() {
  for (auto& [number, channel] : channels_) THESEUS_TRY(open_ports(number, channel));
  if (priority_.update()) network_->set_urgency(priority_.urgency());
  const Status status = network_->progress();
  for (auto& [number, channel] : channels_) std::ranges::for_each(channel.paths, settle);
  THESEUS_TRY(status);
  if (control_->other_has_left() && !all_done()) return receiver_has_left();
  for (auto& [number, channel] : channels_) THESEUS_TRY(channel.send());
  needs_calls_ = network_->holds_up_call();
  // This leaves failover to the watch thread until the next call.
  return needs_calls_ ? Status() : network_->lend();
}

Status TcpSender::Channel::send() {
  if (paths[0].port->window().paused() || paths[0].port->lost()) shares.spill();
  if (const uint64_t now = now_ns(); shares.review_due(now)) review_shares(now);
  for (; !undivided.empty(); undivided.pop_front()) divide(*undivided.front());
  for (Path& path : paths) {
    Result<bool> sent = send_piece(path);
    for (; sent.ok() && *sent; sent = send_piece(path)) settle(path);
    THESEUS_TRY(sent.status());
  }
  return {};
}

// The own port takes what no other can, since failover finds a way for it.
void TcpSender::Channel::divide(Transfer& transfer) {
  const auto bytes = static_cast<uint32_t>(transfer.bytes);
  const PathSet carriers = std::max(usable(), kOwnPath);
  if (bytes == 0) return paths[shares.pick(0, carriers)].parts.push_back({&transfer, 0, 0});
  const Shares::Parts parts = shares.divide(bytes, carriers);
  for (size_t index = 0, offset = 0; offset < bytes; offset += parts[index++]) {
    if (parts[index] > 0) paths[index].parts.push_back({&transfer, offset, parts[index]});
  }
}

Result<bool> TcpSender::send_piece(Path& path) {
  if (path.parts.empty() || path.waiting.has_value()) return false;
  auto& [transfer, offset, left] = path.parts.front();
  const size_t bytes = std::min(kPieceBytes, left);
  auto* const slot = static_cast<uint8_t*>(path.port->acquire(sizeof(PieceHeader) + bytes));
  if (slot == nullptr) return false;
  const PieceHeader header{transfer->message, static_cast<uint32_t>(transfer->bytes), static_cast<uint32_t>(offset)};
  std::memcpy(slot, &header, sizeof header);
  if (transfer->gpu != nullptr) {
    THESEUS_TRY(transfer->gpu->from_gpu(slot + sizeof header, transfer->data + offset, bytes, *transfer->region));
  } else {
    std::copy_n(transfer->data + offset, bytes, slot + sizeof header);
  }
  path.port->commit(sizeof header + bytes);
  path.waiting = {transfer, offset, bytes};
  offset += bytes;
  left -= bytes;
  if (left == 0) path.parts.pop_front();
  return true;
}

// A send is done when the backend has all its pieces. Waiting for their acknowledgement would add a delayed one to the
// time of every small message.
void TcpSender::settle(Path& path) {
  if (!path.waiting.has_value() || path.port->window().never_handed_over()) return;
  Transfer& transfer = *path.waiting->transfer;
  transfer.moved += path.waiting->bytes;
  transfer.done = transfer.moved == transfer.bytes;
  path.waiting.reset();
}

}  // namespace theseus::nccl_net
