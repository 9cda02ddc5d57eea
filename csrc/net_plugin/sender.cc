#include "net_plugin/sender.h"

#include <algorithm>
#include <cstring>

namespace theseus::nccl_net {
namespace {

constexpr double kCloseSeconds = 2;
constexpr long kCloseSleepNs = 1'000'000;

}  // namespace

Sender::Sender(std::shared_ptr<Control> control, int traffic_class)
    : Connection(std::move(control)), priority_(traffic_class) {}

Sender::~Sender() {
  if (network_ == nullptr || !requests_.empty()) return;
  const Deadline deadline = Deadline::after(kCloseSeconds);
  const auto unsettled = [](const Rail& rail) { return rail.port->unsettled(); };
  while (network_->progress().ok() && std::ranges::any_of(ports_, unsettled) && !control_->other_has_left() &&
         !deadline.expired()) {
    network_->wait(kCloseSleepNs);
  }
  network_->shut_down();
}

Status Sender::open_ports() {
  for (int rail = 0; rail < rails_; ++rail) {
    const Result<SendPort*> port = network_->send_port(kReceiver, rail, 0);
    if (!port.ok()) return port.status();
    ports_.push_back({static_cast<RailSendPort*>(*port)});
  }
  return {};
}

Status Sender::advance() {
  if (ports_.empty()) THESEUS_TRY(open_ports());
  if (priority_.update()) network_->set_urgency(priority_.urgency());
  const Status status = network_->progress();
  for (Rail& rail : ports_) settle(rail);
  THESEUS_TRY(status);
  if (control_->other_has_left() &&
      !std::ranges::all_of(requests_, [](const auto& each) { return each.second.done; })) {
    return Status::remote("the receiver has closed it or has ended, before a message was sent");
  }
  while (next_message_ != posted_) {
    Rail* const rail = free_rail();
    if (rail == nullptr || !send_piece(*rail, requests_.at(next_message_))) break;
    settle(*rail);
  }
  needs_calls_ = network_->pending();
  // With nothing pending this does not wait. It leaves failover to the watch thread until the next call.
  return needs_calls_ ? Status() : network_->flush(Deadline::never());
}

// A rail that failover avoids comes last. It still gets pieces under load, or its recovery would never be seen.
Sender::Rail* Sender::free_rail() {
  Rail* avoided = nullptr;
  for (size_t tried = 0; tried < ports_.size(); ++tried) {
    Rail& rail = ports_[next_rail_++ % ports_.size()];
    if (rail.waiting != nullptr || rail.port->window().full()) continue;
    if (rail.port->flow().suspect.load(std::memory_order_relaxed) == 0) return &rail;
    avoided = &rail;
  }
  return avoided;
}

bool Sender::send_piece(Rail& rail, Request& request) {
  const size_t bytes = std::min(kPieceBytes, request.bytes - request.moved);
  auto* const slot = static_cast<uint8_t*>(rail.port->acquire(sizeof(PieceHeader) + bytes));
  if (slot == nullptr) return false;
  const PieceHeader header{request.message, static_cast<uint32_t>(request.bytes), static_cast<uint32_t>(request.moved)};
  std::memcpy(slot, &header, sizeof header);
  std::copy_n(request.data + request.moved, bytes, slot + sizeof header);
  rail.port->commit(sizeof header + bytes);
  rail.waiting = &request;
  request.moved += bytes;
  if (request.moved == request.bytes) ++next_message_;
  return true;
}

// A send is done when the backend has all its pieces. Waiting for their acknowledgement would add a delayed one to the
// time of every small message.
void Sender::settle(Rail& rail) {
  if (rail.waiting == nullptr || rail.port->pending()) return;
  Request* const request = std::exchange(rail.waiting, nullptr);
  request->done = request->message < next_message_ && std::ranges::count(ports_, request, &Rail::waiting) == 0;
}

}  // namespace theseus::nccl_net
