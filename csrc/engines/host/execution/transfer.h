// Point-to-point transfers on the host: one send or one receive, resumable like an Execution.
//
// A transfer is cut into messages of at most one slot. The sender chooses their lengths and rails (Striping), and the
// receiver follows. A transfer of no bytes is one empty message, so it keeps its place in the order between two ranks.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "base/result.h"
#include "engines/host/execution/borrowed_memory.h"
#include "engines/peer_transfer.h"
#include "ranks/calls/binding.h"
#include "select/balance/striping.h"
#include "transport/port_source.h"

namespace theseus {

// For a message of an uneven all-to-all that is relayed with the block `digest`.
SignatureTag relayed_tag(SignatureTag tag, int32_t digest);
// For a send of an uneven all-to-all whose rank finds the network slow. Its receive takes it under the plain tag, and
// has kSlowNetworkBallot.
SignatureTag slow_network_tag(SignatureTag tag);
inline constexpr uint32_t kSlowNetworkBallot = 2;
// Like mismatch(), and also for ranks that only disagree on a block.
Status transfer_mismatch(const RequestSignature& own, const RequestSignature& other);

// The connections that a transfer may use. It opens rail 0 at once, and the others when it needs them.
struct TransferRoute {
  PortSource* ports;
  int peer;
  int channel;
  int rails;
  size_t piece_bytes;
};

class SendTransfer {
 public:
  // `weights`: see Striping.
  SendTransfer(const TransferRoute& route, const void* data, size_t bytes, const SignatureTag& tag,
               std::span<const uint64_t> weights = {});
  Advance advance();
  // After Blocked: adds what it waits for.
  void list_awaited(Awaited& awaited) const;
  const Status& status() const { return status_; }

  // Before the first advance(): it sends only an empty message until resume() or cut().
  void hold() { held_ = true; }
  void resume() { held_ = false; }
  // Ends the transfer early, and tells the receiver. Returns the bytes that it has sent.
  size_t cut();

 private:
  bool posted_all() const { return begun_ && offset_ == bytes_ && !cut_due_; }
  bool open(size_t rail);
  bool post(size_t bytes, size_t next_rail);
  // False: the next message has to wait.
  bool post_next();

  TransferRoute route_;
  const uint8_t* data_;
  size_t bytes_;
  SignatureTag tag_;
  Striping striping_;
  SendPort* port_ = nullptr;  // of the next message
  size_t offset_ = 0;
  bool begun_ = false;
  bool held_ = false;
  bool cut_due_ = false;
  uint64_t ticket_ = 0;  // of a transfer by reference
  BorrowedMemory borrowed_;
  Status status_;
};

class RecvTransfer {
 public:
  RecvTransfer(const TransferRoute& route, void* data, size_t bytes, const SignatureTag& tag);
  Advance advance();
  // After Blocked: adds what it waits for.
  void list_awaited(Awaited& awaited) const;
  const Status& status() const { return status_; }

  // What becomes of a transfer that its sender cuts: it fails, it waits for another rule, or it is done.
  enum class CutRule : uint8_t { Refuse, Wait, Accept };
  void set_cut_rule(CutRule rule) { cut_rule_ = rule; }

  // The sender's, once its first message has arrived.
  std::optional<uint32_t> ballot() const { return ballot_; }
  bool done() const { return ballot_.has_value() && offset_ == bytes_; }
  // When done: all its bytes, or fewer if the sender has cut it.
  size_t received() const { return offset_; }

 private:
  bool open(size_t rail);
  void post_buffer();
  // The ballot that a message carries; nothing if it belongs to another call.
  std::optional<uint32_t> ballot_of(const Message& message) const;
  // False: the message does not fit (see status()), has to wait, or was withdrawn.
  bool take(const Message& message);

  TransferRoute route_;
  uint8_t* data_;
  size_t bytes_;
  SignatureTag tag_;
  RecvPort* port_ = nullptr;  // of the next message
  bool posted_ = false;       // that message has its buffer
  size_t rail_ = 0;
  size_t offset_ = 0;
  std::optional<uint32_t> ballot_;
  CutRule cut_rule_ = CutRule::Refuse;
  Status status_;
};

}  // namespace theseus
