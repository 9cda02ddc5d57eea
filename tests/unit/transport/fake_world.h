// Communicators of two ranks over a FakeNetwork, and streams of messages between them that check what arrives.
#pragma once

#include <gtest/gtest.h>

#include <atomic>
#include <cstring>
#include <deque>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "transport/multirail/multirail.h"
#include "unit/transport/fake_backend.h"

namespace theseus::testing {

inline constexpr uint64_t kMillisecondNs = 1'000'000;

// Host memory in the role of a GPU's, which counts the copies that the processor makes.
struct CountedGpu final : GpuBuffer {
  int dmabuf() const override { return -1; }
  Status copy(void* to, const void* from, size_t bytes) const override {
    ++copies;
    if (fails) return {Code::UnhandledCudaError, "the GPU has fallen off the bus"};
    std::memcpy(to, from, bytes);
    return {};
  }

  mutable std::atomic<int> copies{0};
  bool fails = false;
};

// Messages from one rank to the other on one port.
class CheckedStream {
 public:
  static constexpr size_t kSlotBytes = 32 << 10;

  CheckedStream(MultiRail& sender, MultiRail& receiver, int source, int rail, int channel)
      : sender_(sender),
        receiver_(receiver),
        send_(**sender.send_port(1 - source, rail, channel)),
        recv_(**receiver.recv_port(source, rail, channel)),
        id_(static_cast<uint64_t>(source) + 2 * static_cast<uint64_t>(rail + 16 * channel)) {}

  // From now on payloads lie in buffers on both sides, which are overwritten as soon as they are released.
  void use_registered_buffers(const GpuBuffer* gpu = nullptr) {
    allocate_buffers();
    EXPECT_TRUE(sender_.register_memory({send_buffers_.data(), send_buffers_.size(), {}, gpu}).ok());
    EXPECT_TRUE(receiver_.register_memory({recv_buffers_.data(), recv_buffers_.size(), {}, gpu}).ok());
    for (uint64_t index = 0; index < kBuffers; ++index) post(received + index);
  }
  void use_unregistered_buffers() {
    allocate_buffers();
    recalls = true;
    for (uint64_t index = 0; index < kBuffers; ++index) post(received + index);
  }

  void step() {
    while (sent < total && (send_buffers_.empty() ? send_copy() : send_reference())) ++sent;
    while (const Message* message = reading ? recv_.peek() : nullptr) {
      const std::string expected = contents(received);
      ASSERT_TRUE(std::string_view(static_cast<const char*>(message->data), message->bytes) == expected)
          << "message " << received << " of stream " << id_;
      if (!recv_buffers_.empty()) {
        ASSERT_EQ(message->data, buffer(recv_buffers_, received));
      }
      recv_.release();
      if (!recv_buffers_.empty()) post(received + kBuffers);
      ++received;
    }
  }
  void set_load(float load) { send_.set_load(load); }
  bool done() const { return received == total; }

  uint64_t total = 0;  // to send
  uint64_t sent = 0;
  uint64_t received = 0;
  bool reading = true;
  bool recalls = false;    // a send buffer is recalled when it is needed; else the stream waits for its release
  bool full_size = false;  // else sizes vary, from 0 on

 private:
  static constexpr uint64_t kBuffers = 6;
  static char* buffer(std::vector<char>& buffers, uint64_t index) { return &buffers[index % kBuffers * kSlotBytes]; }

  void allocate_buffers() {
    send_buffers_.resize(kBuffers * kSlotBytes);
    recv_buffers_.resize(kBuffers * kSlotBytes);
  }
  std::string contents(uint64_t index) const {
    const uint64_t hash = (id_ * 1'000'003 + index + 1) * 0x9e3779b97f4a7c15;
    const size_t size = full_size ? kSlotBytes : (hash >> 20) % ((hash >> 60) % 3 == 0 ? 64 : kSlotBytes + 1);
    std::string bytes(size, static_cast<char>(hash >> 40));
    for (size_t i = 0; i < size; i += 61) bytes[i] = static_cast<char>(i + index);
    return bytes;
  }
  bool send_copy() {
    void* const slot = send_.acquire(kSlotBytes);
    if (slot == nullptr) return false;
    send_.commit(contents(sent).copy(static_cast<char*>(slot), kSlotBytes));
    return true;
  }
  bool send_reference() {
    const uint64_t ticket = sent < kBuffers ? 0 : sent - kBuffers + 1;
    if (recalls ? !send_.recall(ticket, Recall::Now) : send_.released() < ticket) return false;
    char* const data = buffer(send_buffers_, sent);
    const size_t bytes = contents(sent).copy(data, kSlotBytes);
    return send_.post_reference(data, bytes);
  }
  void post(uint64_t index) {
    std::memset(buffer(recv_buffers_, index), 0, kSlotBytes);
    recv_.post_buffer(buffer(recv_buffers_, index), kSlotBytes);
  }

  MultiRail& sender_;
  MultiRail& receiver_;
  SendPort& send_;
  RecvPort& recv_;
  const uint64_t id_;
  std::vector<char> send_buffers_;
  std::vector<char> recv_buffers_;
};

class FakeWorld {
 public:
  static constexpr double kRate = 25e6;

  // Communicators take turns on rails through `egress`. The last `backups` rails are backups. With `departures`, as
  // under a control plane, broken connections are replaced. `paired` is what rank 0 sees; the network's rails
  // are its pairs.
  explicit FakeWorld(int rails, int communicators = 1, Egress* egress = nullptr, bool failover = true, int backups = 0,
                     const std::shared_ptr<Departures>& departures = nullptr, const PeerRails& paired = {})
      : network(rails, kRate) {
    for (int communicator = 0; communicator < communicators; ++communicator) {
      std::vector<std::unique_ptr<NetBackend>> backends;
      std::vector<RemotePeer> peers;
      for (int rank = 0; rank < 2; ++rank) {
        const std::string address = std::to_string(communicator) + "/" + std::to_string(rank);
        backends.push_back(std::make_unique<FakeBackend>(network, rank, address));
        peers.push_back({host_of(rank), host_of(rank), {}});
        for (int rail = 0; rail < rails; ++rail) peers.back().rails.push_back(*backends.back()->listen(rail));
      }
      peers[0].paired = peers[1].paired = paired;
      for (RailPair& pair : peers[0].paired.pairs) std::swap(pair.own, pair.peer);
      const MultiRailOptions options{.slot_bytes = CheckedStream::kSlotBytes,
                                     .slots = 8,
                                     .failover = failover,
                                     .own_rails = rails - backups,
                                     .clock = FakeNetwork::now,
                                     .egress = egress,
                                     .departures = departures};
      for (int rank = 0; rank < 2; ++rank) {
        ranks_.push_back(std::make_unique<MultiRail>(std::move(backends[rank]), rank, peers, options));
      }
    }
  }

  static std::string host_of(int rank) { return "fake" + std::to_string(rank); }
  // Of what rank 0 sends.
  static FlowCounters& flow(int rail) { return flow_counters(host_of(1), rail); }
  MultiRail& rank(int rank, int communicator = 0) { return *ranks_[2 * communicator + rank]; }

  CheckedStream& stream(int source, int rail, int channel = 0, int communicator = 0) {
    return streams.emplace_back(rank(source, communicator), rank(1 - source, communicator), source, rail, channel);
  }
  // In both directions on every rail.
  void open_all(int channels = 1) {
    for (int index = 0; index < 2 * network.rails() * channels; ++index) {
      stream(index % 2, index / 2 % network.rails(), index / 2 / network.rails());
    }
  }
  void queue(uint64_t messages) {
    for (CheckedStream& each : streams) each.total += messages;
  }

  // One tick of the network, and one turn of each stream and rank. Returns the first failure.
  Status step() {
    network.tick();
    for (CheckedStream& each : streams) each.step();
    for (const auto& each : ranks_) THESEUS_TRY(each->progress());
    return {};
  }
  // Fails the test on an error, and after a minute of the network's time.
  void run_until(const std::function<bool()>& done) {
    const uint64_t end = FakeNetwork::now() + 60'000 * kMillisecondNs;
    while (!done() && !::testing::Test::HasFailure()) {
      const Status status = step();
      ASSERT_TRUE(status.ok()) << status.message();
      ASSERT_LT(FakeNetwork::now(), end) << "no progress";
    }
  }
  void run_for(uint64_t milliseconds) {
    run_until([end = FakeNetwork::now() + milliseconds * kMillisecondNs] { return FakeNetwork::now() >= end; });
  }
  void finish() {
    run_until([this] { return std::ranges::all_of(streams, &CheckedStream::done); });
  }

  FakeNetwork network;
  std::deque<CheckedStream> streams;  // their buffers outlive the ranks

 private:
  std::vector<std::unique_ptr<MultiRail>> ranks_;
};

}  // namespace theseus::testing
