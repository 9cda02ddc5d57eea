// Point-to-point transfers on the host: one send or one receive, resumable like an Execution.
//
// A transfer is cut into pieces of at most one slot. Both ends assign them to the given ports (one per rail) in round
// robin, starting at the first. A transfer of no bytes is one empty message, so it keeps its place in the order between
// two ranks.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "base/result.h"
#include "executor/binding.h"
#include "transport/port.h"

namespace theseus {

// What both ends of a transfer must agree on. `request`: 0 for sends and receives.
SignatureTag transfer_tag(int rank, Collective collective, size_t count, DataType type, uint32_t request);

class SendTransfer {
 public:
  SendTransfer(std::vector<SendPort*> ports, const void* data, size_t bytes, size_t piece_bytes,
               const SignatureTag& tag);
  Advance advance();
  // After Blocked: adds what it waits for.
  void list_awaited(Awaited& awaited) const;

 private:
  bool posted_all() const { return begun_ && offset_ == bytes_; }

  std::vector<SendPort*> ports_;
  const uint8_t* data_;
  size_t bytes_;
  size_t piece_bytes_;
  SignatureTag tag_;
  size_t offset_ = 0;
  size_t turn_ = 0;
  bool begun_ = false;
  uint64_t ticket_ = 0;  // of a transfer by reference
};

class RecvTransfer {
 public:
  RecvTransfer(std::vector<RecvPort*> ports, void* data, size_t bytes, size_t piece_bytes, const SignatureTag& tag);
  Advance advance();
  // After Blocked: adds what it waits for.
  void list_awaited(Awaited& awaited) const { awaited.messages.push_back(ports_[turn_]); }
  const Status& status() const { return status_; }

 private:
  // False: the message does not fit (see status()), or was withdrawn.
  bool take(RecvPort& port, const Message& message);

  std::vector<RecvPort*> ports_;
  uint8_t* data_;
  size_t bytes_;
  size_t piece_bytes_;
  SignatureTag tag_;
  size_t offset_ = 0;
  size_t turn_ = 0;
  bool begun_ = false;
  Status status_;
};

}  // namespace theseus
