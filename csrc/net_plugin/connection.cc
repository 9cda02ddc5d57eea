#include "net_plugin/connection.h"

#include <algorithm>

#include "ranks/open_rails.h"
#include "transport/rail_map.h"

namespace theseus::nccl_net {
namespace {

constexpr size_t kMaxRequests = 256;  // NCCL has at most 32
constexpr int kPortSlots = 4;

}  // namespace

Connection::~Connection() {
  network_.reset();
  control_->close();
}

Status Connection::open() {
  const std::vector<Peer> peers = control_->peers().value();
  other_ = peers[1 - control_->rank()];
  rails_ = RailMap(peers, uses_verbs(peers)).between(kSender, kReceiver).primary;
  Result<MultiRailOptions> options = MultiRailOptions::of_this_process(sizeof(PieceHeader) + kPieceBytes, kPortSlots);
  if (!options.ok()) return options.status();
  options->own_rails = rails_;
  options->departures = control_->departures();
  Result<std::unique_ptr<MultiRail>> network = open_rails(control_->id(), control_->rank(), peers, std::move(*options));
  if (network.ok()) network_ = std::move(*network);
  return network.status();
}

Result<Request*> Connection::post(void* data, size_t bytes) {
  const std::lock_guard lock(mutex_);
  if (!status_.ok()) return status_;
  if (requests_.size() >= kMaxRequests) return nullptr;
  const uint64_t message = posted_++;
  Request& request = requests_[message] = {this, message, static_cast<uint8_t*>(data), bytes};
  progress();
  return &request;
}

Result<std::optional<size_t>> Connection::test(Request& request) {
  const std::lock_guard lock(mutex_);
  // NCCL calls only for requests, so the last one stays open for as long as calls are needed.
  if (!request.done || requests_.size() == 1) progress();
  if (!request.done && !status_.ok()) return status_;
  if (!request.done || (requests_.size() == 1 && status_.ok() && needs_calls())) return std::optional<size_t>();
  const size_t bytes = request.bytes;
  requests_.erase(request.message);
  return std::optional(bytes);
}

void Connection::progress() {
  if (!status_.ok()) return;
  const Status status = advance();
  if (status.ok()) return;
  const std::string way = control_->rank() == kSender ? "to " : "from ";
  status_ = {status.code(), "the connection " + way + other_.host_name + " (pid " + std::to_string(other_.pid) +
                                ") has failed: " + status.message()};
  // So that the other end fails too, instead of waiting.
  control_->close();
  network_.reset();
}

}  // namespace theseus::nccl_net
