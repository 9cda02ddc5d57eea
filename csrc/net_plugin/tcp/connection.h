// One end of a connection over TCP: its requests, and a MultiRail of its own with a port on each path in use.
//
// Each tag has a channel of ports, so that ranks that share the connection do not wait for each other. Its messages are
// numbered in the order of their requests, and travel in pieces that name their place. So a piece may take any rail.
// Pieces are copied at both ends, and a late or repeated one never touches NCCL's buffers.
//
// One port connects when the connection opens, as NCCL's socket does. The first channel that is used gets it.
#pragma once

#include <algorithm>
#include <list>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <vector>

#include "net_plugin/end.h"
#include "net_plugin/setup.h"
#include "net_plugin/tcp/gpu_copies.h"
#include "transport/multirail/multirail.h"

namespace theseus::nccl_net {

// Before the bytes of each piece. An empty message has one empty piece.
struct PieceHeader {
  static constexpr uint64_t kPadding = UINT64_MAX;  // as `message`: the piece is discarded

  uint64_t message = 0;
  uint32_t message_bytes = 0;
  uint32_t offset = 0;
  int64_t channel = 0;
};
inline constexpr size_t kPieceBytes = 64 << 10;

class TcpEnd : public End {
 public:
  using End::End;

  Status open() final;
  void close() override;
  Result<void*> register_memory(const Memory& memory) final;
  void deregister_memory(void* region) final;
  Result<Request*> post(std::span<const Buffer> buffers) final;
  Result<bool> test(Request& request, int* sizes) final;

 protected:
  struct Transfer {
    uint8_t* data = nullptr;
    size_t bytes = 0;          // of a receive: its capacity until it is done
    GpuCopies* gpu = nullptr;  // null: `data` is host memory
    const Region* region = nullptr;
    uint64_t message = 0;  // its number in its channel
    size_t moved = 0;
    bool done = false;
  };

  virtual Status on_open() { return {}; }
  // Numbers a transfer, which stays in place until it is done.
  virtual void add(int channel, Transfer& transfer) = 0;
  // Moves what can move, and marks transfers as done.
  virtual Status advance() = 0;
  // Whether the connection needs further calls, although all its requests are done.
  virtual bool needs_calls() { return false; }
  bool has_requests() const { return !requests_.empty(); }
  bool all_done() const { return std::ranges::all_of(requests_, &Group::done); }
  // MultiRail's number for a channel. The first one swaps with 0, which stands for all until it is known.
  int number_of(int channel) const {
    const int first = first_channel_.value_or(channel);
    return channel == first ? 0 : channel == 0 ? first : channel;
  }

  std::optional<int> first_channel_;
  std::vector<RailPair> paths_;
  std::vector<int> rails_;              // MultiRail's number for each path
  std::unique_ptr<MultiRail> network_;  // null after a failure

 private:
  struct Group : Request {
    std::vector<Transfer> transfers;

    bool done() const { return std::ranges::all_of(transfers, &Transfer::done); }
  };

  // Whether this end could use RDMA, so that only the other end forces TCP.
  bool has_rdma() const { return control_->both()[static_cast<size_t>(control_->rank())].rdma.usable; }
  Result<int> channel_of(int tag);
  bool is_broken(int number);
  Status check_opening(int number);
  Status look_for_dead_peer();
  void progress();
  void fail(const Status& why);

  std::mutex mutex_;
  Status status_;
  uint64_t look_at_ns_ = 0;
  DescriptorWatch descriptors_;
  std::map<int, Deadline> refusals_;  // by number: when NCCL would stop connecting
  std::list<Group> requests_;
  std::map<int, int> tags_;         // by channel
  std::unique_ptr<GpuCopies> gpu_;  // null until GPU memory is registered
};

}  // namespace theseus::nccl_net
