// What the multi-rail layer (transport/multirail) needs from a network. transport/tcp and transport/verbs implement it.
//
// A backend offers one-way, reliable, ordered connections, each on one rail. It knows nothing of failover, priorities,
// pacing or health counters. No call blocks. One thread at a time uses a backend and its connections (but see
// has_independent_connections()), and the connections are destroyed first.
//
// Sizes count a message's header and payload, so that both sides can name a position in a connection by a byte count.
// In a failure, RemoteError means that the path or the peer is at fault, so that another rail may work.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/result.h"
#include "schedule/topology.h"
#include "transport/message_header.h"
#include "transport/wait_set.h"

namespace theseus {

// Where a rank accepts connections on one rail. Only the backend that made it can read it.
using RailAddress = std::string;
inline constexpr size_t kMaxRailAddressBytes = 128;  // the size of an NCCL net plugin's handle

// For how long Linux retransmits by default, and so the outage that plain sockets, such as NCCL's, survive.
inline constexpr double kTcpRetrySeconds = 925;

// One direction between two ranks, on one rail and channel.
struct Route {
  int peer = -1;
  std::string host;      // the peer's, for error messages
  std::string identity;  // of the peer's host; flows are counted by it
  int rail = 0;          // this rank's number for its NIC
  int channel = 0;
  RailAddress address;  // the peer's
  std::string path;     // NetBackend::describe_path
  NicId peer_nic = 0;
  uint32_t generation = 0;      // how often its sender has connected before
  int peer_rail = 0;            // the peer's number for its NIC, by which it accepts the connection
  int pair = 0;                 // the number that both ranks have for these two NICs
  bool like_plain_tcp = false;  // see MultiRailOptions
  uint64_t delivered = 0;       // bytes that its earlier connections have delivered, as far as the sender knows

  // "rank 3 (node7) over rail 1 (10.0.1.1 - 10.0.1.7:4321)"
  std::string describe() const {
    return "rank " + std::to_string(peer) + " (" + host + ") over rail " + std::to_string(rail) + " (" + path + ")";
  }
};

// A range of a GPU's memory, which a NIC may reach but the processor cannot.
class GpuBuffer {
 public:
  virtual ~GpuBuffer() = default;

  // A dma-buf of exactly this range; -1 if there is none.
  virtual int dmabuf() const = 0;
  // Whether the GPU may see a NIC's writes later than a flag that the processor sets after their completion.
  virtual bool needs_flush() const { return true; }
  // Between this range and host memory, either way, by the driver. Waits for the copy. Thread-safe.
  virtual Status copy(void* to, const void* from, size_t bytes) const = 0;
};

// Memory to register.
struct MemoryRange {
  void* data = nullptr;
  size_t bytes = 0;
  std::vector<int> rails = {};        // only their connections may then be given it; empty: all
  const GpuBuffer* device = nullptr;  // null: host memory; else it outlives the registration
};

// A range of the caller's memory, registered until this object is destroyed.
struct MemoryRegion {
  virtual ~MemoryRegion() = default;

  // For a region with a device: as GpuBuffer::copy(), but by a NIC if one can.
  virtual Status copy(uint8_t* to, const uint8_t* from, size_t bytes, bool /*to_gpu*/) const {
    return device->copy(to, from, bytes);
  }

  const GpuBuffer* device = nullptr;
};

// Memory of a payload. A backend accesses unregistered memory only during a call; its NIC may access registered memory
// between calls.
struct Payload {
  uint8_t* data = nullptr;
  const MemoryRegion* region = nullptr;  // null: unregistered

  const GpuBuffer* device() const { return region == nullptr ? nullptr : region->device; }
  Payload operator+(size_t offset) const { return {data + offset, region}; }
};

// Only one of the two may be on a GPU, and only then can it fail.
inline Status copy_payload(const Payload& to, const Payload& from, size_t bytes) {
  if (bytes == 0) return {};
  if (to.device() != nullptr) return to.region->copy(to.data, from.data, bytes, /*to_gpu=*/true);
  if (from.device() != nullptr) return from.region->copy(to.data, from.data, bytes, /*to_gpu=*/false);
  std::memcpy(to.data, from.data, bytes);
  return {};
}

struct OutgoingMessage {
  const MessageHeader* header = nullptr;  // unregistered
  Payload payload;
  bool copy = false;  // take even a registered payload by copying it, since detach() is likely to follow

  size_t length() const { return sizeof(MessageHeader) + header->bytes; }
};

// What one call moved.
struct Moved {
  size_t bytes = 0;
  bool more = false;  // another call may move more at once
};

class SendConnection {
 public:
  static constexpr size_t kMaxBatch = 16;  // messages in one call of send()

  virtual ~SendConnection() = default;

  // Advances the set-up. True once the connection is open; an error ends it.
  virtual Result<bool> establish() = 0;
  // Takes at most `limit` bytes of `messages`, less the `offset` bytes of the first that it took before. It may stop
  // anywhere; the rest of a message may be offered from other memory. A registered payload stays valid until it is
  // delivered, or until detach(). An error ends the connection.
  virtual Result<Moved> send(std::span<const OutgoingMessage> messages, size_t offset, size_t limit) = 0;
  // The caller is about to reuse registered payloads that are not delivered. The backend copies them, or ends the
  // connection: a late transfer must never carry the new contents.
  virtual void detach() = 0;
  // Copies the registered payloads that the NIC has not begun to read. True if it is reading none.
  virtual bool try_detach() = 0;
  // The next receipt, if one has arrived. An error ends the connection.
  virtual Result<std::optional<Receipt>> next_receipt() = 0;
  // The receiver finds the end of the connection behind the bytes taken so far.
  virtual void shut_down() = 0;
  // The connection is about to be replaced. Destroying it then sends nothing more, and is no orderly end.
  virtual void abort() {}
  // Adds the events after which establish() or send(), or next_receipt(), may make progress.
  virtual void wait_for_room(WaitSet& waits) const = 0;
  virtual void wait_for_receipt(WaitSet& waits) const = 0;
  // Adds the event that undelivered_bytes() falls, if there is one.
  virtual void wait_for_delivery(WaitSet& /*waits*/) const {}

  // --- Measurements, of an open connection. They may cost a system call.

  // Bytes taken that the peer's host has not acknowledged; empty where that is unknown. Acknowledged bytes are
  // delivered: the receiver gets them even if the rail fails afterwards, or else NetBackend::status() fails there.
  virtual std::optional<uint64_t> undelivered_bytes() = 0;
  // Whether bytes wait only because the receiver has no room. False when the peer does not answer.
  virtual bool stalled_by_receiver() = 0;
  // An error if the connection has broken, which send() would only find with something to send.
  virtual Status status() { return {}; }
  // Whether the other side has closed or reset a connection that can be replaced.
  virtual bool has_ended() { return false; }
  // For how long the peer's host has not answered retransmissions; 0 if there are none.
  virtual double silent_seconds() = 0;
  // The recent rate of delivery in bytes per second; 0 where that is unknown.
  virtual double delivery_rate() = 0;

  // --- Hints, for an open connection. Bytes that the backend holds can be neither overtaken nor rerouted.

  virtual void limit_undelivered(size_t bytes) = 0;
  virtual void limit_unsent(size_t bytes) = 0;
  // For the bytes that follow, and if possible for all packets from now on. Cheap when nothing changes.
  virtual void set_mark(Mark mark) = 0;
  // The receiver calls offer() for every message, so each payload may wait for that.
  virtual void expect_offers() {}
};

// Takes the messages of a RecvConnection.
class MessageSink {
 public:
  virtual ~MessageSink() = default;

  // Whether another message may begin.
  virtual bool has_room() const = 0;
  // Where the payload goes. `header` is as it came, and the sink validates it. Null data: the payload is discarded.
  virtual Payload begin_message(const MessageHeader& header) = 0;
  // The payload is complete. Not called for a discarded one.
  virtual void end_message() = 0;
};

class RecvConnection {
 public:
  virtual ~RecvConnection() = default;

  // Passes on to `sink` what it had read ahead, then takes at most `limit` bytes, possibly 0, from the network.
  virtual Moved receive(MessageSink& sink, size_t limit) = 0;
  // Whether a payload is partly received or discarded. That goes on even while the sink has no room.
  virtual bool inside_message() const = 0;
  // Discards the rest of the current payload. Its memory is not written after the call.
  virtual void discard_message() = 0;
  // The sink will put the payload of this message, if it fits, into this registered buffer, so the NIC may write it
  // there ahead of its header. An empty buffer offers nothing. Sequence numbers rise from call to call.
  virtual void offer(uint64_t /*sequence*/, const Payload& /*buffer*/, size_t /*capacity*/) {}
  // The NIC writes none of the buffers offered so far after the call. This may cost the connection its queue pairs.
  virtual void withdraw_offers() {}
  // Null while the connection is open; ok if it ended between two messages, else the reason.
  virtual const Status* end() const = 0;
  // False if there is no room for it now. Later calls of receive() complete it, if necessary.
  virtual bool send_receipt(const Receipt& receipt) = 0;
  // The receiver will not read for a while: the sender learns now what has arrived, whether or not it has been read.
  virtual void acknowledge() {}
  // Adds the events after which receive() may make progress.
  virtual void wait_for_data(WaitSet& waits) const = 0;
  // For acknowledgements. Cheap when nothing changes.
  virtual void set_mark(Mark mark) = 0;
};

class NetBackend {
 public:
  virtual ~NetBackend() = default;

  virtual int rails() const = 0;
  // This rank's address on `rail`, for the caller to pass to its peers.
  virtual Result<RailAddress> listen(int rail) = 0;
  // Names both ends of a route, for error messages. An error if its rail cannot reach its address.
  virtual Result<std::string> describe_path(const Route& route) const = 0;

  // Whether different threads may send and receive on different open connections at once.
  virtual bool has_independent_connections() const { return false; }
  // Whether a broken connection can be replaced: its receiver can still read all that was delivered, and accept()
  // returns the connections of a route in the order of their generations. Such a backend ignores offers.
  virtual bool can_reconnect() const { return false; }
  // Whether what a connection has taken is delivered even if the process is killed.
  virtual bool outlives_process() const { return false; }
  // Whether NICs can access the caller's memory themselves. If not, the next two always fail.
  virtual bool registers_memory() const { return false; }
  virtual Result<std::unique_ptr<MemoryRegion>> register_memory(const MemoryRange& /*range*/) { return no_rdma(); }
  // Whether the rail's NIC is near enough to the GPU with this PCI address to access its memory. From any thread.
  virtual Status check_gpu_direct(int /*rail*/, const std::string& /*gpu*/) const { return no_rdma(); }

  // Begins to connect, and gives up after `timeout_seconds`. `buffer_bytes`: a hint of how much the backend should
  // queue. `route` outlives the connection.
  virtual std::unique_ptr<SendConnection> connect(const Route& route, size_t buffer_bytes, double timeout_seconds) = 0;

  // The number of connections that have come in. Cheap; accept() finds nothing new until it changes.
  virtual uint64_t arrivals() const = 0;
  // The connection that `peer` opened on this rail and channel, or null.
  virtual std::unique_ptr<RecvConnection> accept(int peer, int rail, int channel, size_t buffer_bytes) = 0;
  // Adds the event that arrivals() changes; reset_arrival_event() clears it after the wait.
  virtual void wait_for_arrival(WaitSet& waits) = 0;
  virtual void reset_arrival_event() = 0;
  // Makes connections that have reached this host visible to accept(). May wait for another thread of the process.
  virtual void flush_arrivals() = 0;
  // Waits a short while for what the connections have taken, if it would be lost with the process.
  virtual void linger() {}
  // A failure outside any connection, such as a peer with more than kMaxUnclaimedChannels unaccepted ones on a rail, or
  // a route whose connections have brought less than the Route::delivered of the next one.
  virtual Status status() const = 0;

 private:
  static Status no_rdma() { return Status::usage("the network has no RDMA"); }
};

inline Status too_many_channels(int peer) {
  return Status::internal(
      "rank " + std::to_string(peer) + " names more than " + std::to_string(kMaxUnclaimedChannels) +
      " channels on a rail that this rank does not use: it runs another version of the library, or is broken");
}

}  // namespace theseus
