// Runs one rank's steps of a relayed all-to-all (select/balance/relay_planner.h), resumable like an Execution.
//
// A gateway copies each piece from the slot that it arrived in to a slot of the next connection, so a relay needs no
// memory of its own. Every connection keeps the order of the steps, and different connections advance independently.
#pragma once

#include <cstdint>
#include <map>
#include <span>
#include <vector>

#include "ranks/calls/binding.h"
#include "select/balance/relay_planner.h"
#include "transport/port_source.h"

namespace theseus {

class RelayExecution {
 public:
  struct Buffers {
    std::vector<const uint8_t*> send;  // by peer: the start of the message to it
    std::vector<uint8_t*> recv;
  };

  // `local_ranks`: those of this rank's host, in increasing order. `tag`: of the request, without a count.
  Status start(PortSource& ports, std::span<const int> local_ranks, std::span<const RelayStep> steps,
               const Buffers& buffers, const SignatureTag& tag);
  Advance advance();
  // After Blocked: adds what it waits for.
  void list_awaited(Awaited& awaited);
  const Status& status() const { return status_; }

 private:
  // The pieces that pass a port, by their numbers.
  struct Turns {
    std::vector<size_t> pieces;
    size_t next = 0;

    bool done() const { return next == pieces.size(); }
    size_t head() const { return pieces[next]; }
  };
  // It comes from a port or from `source`, and goes to a port or to `target`.
  struct Piece {
    RecvPort* in = nullptr;
    SendPort* out = nullptr;
    Turns* in_turns = nullptr;
    Turns* out_turns = nullptr;
    const uint8_t* source = nullptr;
    uint8_t* target = nullptr;
    size_t bytes = 0;
    const SignatureTag* tag = nullptr;
  };

  bool is_due(size_t number) const;
  // False: it has to wait, or it has failed.
  bool forward(size_t number);

  std::vector<Piece> pieces_;
  std::map<const Port*, Turns> turns_;
  std::map<int32_t, SignatureTag> tags_;  // by digest
  size_t forwarded_ = 0;
  Status status_;
};

}  // namespace theseus
