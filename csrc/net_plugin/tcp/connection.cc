#include "net_plugin/tcp/connection.h"

#include <algorithm>

#include "net_plugin/paths.h"
#include "ranks/open_rails.h"
#include "transport/rail_map.h"

namespace theseus::nccl_net {
namespace {

constexpr size_t kMaxRequests = 256;  // NCCL has at most 32
constexpr int kPortSlots = 4;

}  // namespace

void TcpEnd::close() {
  network_.reset();
  control_->close();
}

Status TcpEnd::open() {
  const std::vector<Peer>& peers = control_->both();
  const PeerRails rails = RailMap(peers, /*rdma=*/false).between(kSender, kReceiver);
  paths_ = paths_of(*control_);
  for (const RailPair path : paths_) {
    rails_.push_back(static_cast<int>(std::ranges::find(rails.pairs, path) - rails.pairs.begin()));
  }
  Result<MultiRailOptions> options = MultiRailOptions::of_this_process(sizeof(PieceHeader) + kPieceBytes, kPortSlots);
  if (!options.ok()) return options.status();
  options->own_rails = rails.primary;
  options->departures = control_->departures();
  Result<std::unique_ptr<MultiRail>> network = open_rails(control_->id(), control_->rank(), peers, std::move(*options));
  if (network.ok()) network_ = std::move(*network);
  return network.status();
}

Result<void*> TcpEnd::register_memory(const Memory& memory) {
  if (memory.on_gpu) return Status::argument("over TCP, this plugin takes only host memory");
  return this;
}

Result<Request*> TcpEnd::post(std::span<const Buffer> buffers) {
  const std::lock_guard lock(mutex_);
  if (!status_.ok()) return status_;
  if (requests_.size() >= kMaxRequests) return nullptr;
  const uint64_t message = posted_++;
  Transfer& request = requests_[message] = {{this}, message, static_cast<uint8_t*>(buffers[0].data), buffers[0].bytes};
  progress();
  return &request;
}

Result<bool> TcpEnd::test(Request& request, int* sizes) {
  const auto& own = static_cast<Transfer&>(request);
  const std::lock_guard lock(mutex_);
  // NCCL calls only for requests, so the last one stays open for as long as calls are needed.
  if (!own.done || requests_.size() == 1) progress();
  if (!own.done && !status_.ok()) return status_;
  if (!own.done || (requests_.size() == 1 && status_.ok() && needs_calls())) return false;
  if (sizes != nullptr) *sizes = static_cast<int>(own.bytes);
  requests_.erase(uint64_t{own.message});
  return true;
}

void TcpEnd::progress() {
  if (!status_.ok()) return;
  const Status status = advance();
  if (status.ok()) return;
  status_ = failure(status);
  TcpEnd::close();  // so that the other end fails too, instead of waiting
}

}  // namespace theseus::nccl_net
