#include "engines/host/execution/relay_execution.h"

#include <algorithm>
#include <tuple>

#include "engines/host/execution/transfer.h"
#include "kernels/copy.h"

namespace theseus {
namespace {

// Inside a host, pieces on their way out and on their way in have a channel each, so that neither waits for the other.
// Plans use these channels too, but requests run one at a time.
constexpr int kOutboundChannel = 2;
constexpr int kInboundChannel = 3;

// Opens each port once: a lookup in the network's table costs more than a small piece.
template <class End>
class PortCache {
 public:
  using Open = Result<End*> (PortSource::*)(int, int, int);
  PortCache(PortSource& source, Open open, std::span<const int> local_ranks)
      : source_(source), open_(open), local_ranks_(local_ranks) {}

  Status find(int peer, const RelayStep& step, End*& port) {
    const bool local = std::ranges::binary_search(local_ranks_, peer);
    const bool inbound = local && std::ranges::binary_search(local_ranks_, step.destination);
    const int rail = local ? 0 : step.rail;
    const int channel = inbound ? kInboundChannel : kOutboundChannel;
    End*& known = known_[{peer, rail, channel}];
    if (known == nullptr) {
      const Result<End*> opened = (source_.*open_)(peer, rail, channel);
      if (!opened.ok()) return opened.status();
      known = *opened;
    }
    port = known;
    return {};
  }

 private:
  PortSource& source_;
  Open open_;
  std::span<const int> local_ranks_;
  std::map<std::tuple<int, int, int>, End*> known_;
};

}  // namespace

Status RelayExecution::start(PortSource& ports, std::span<const int> local_ranks, std::span<const RelayStep> steps,
                             const Buffers& buffers, const SignatureTag& tag) {
  PortCache<RecvPort> ins(ports, &PortSource::recv_port, local_ranks);
  PortCache<SendPort> outs(ports, &PortSource::send_port, local_ranks);
  const auto take_turn = [this](const Port* port) {
    turns_[port].pieces.push_back(pieces_.size());
    return &turns_[port];
  };
  pieces_.reserve(steps.size());
  for (const RelayStep& step : steps) {
    Piece piece{.bytes = step.bytes,
                .tag = &tags_.try_emplace(step.digest, relayed_tag(tag, step.digest)).first->second};
    if (step.from == RelayStep::kOwnBuffer) {
      piece.source = buffers.send[step.destination] + step.offset;
    } else {
      THESEUS_TRY(ins.find(step.from, step, piece.in));
      piece.in_turns = take_turn(piece.in);
    }
    if (step.to == RelayStep::kOwnBuffer) {
      piece.target = buffers.recv[step.source] + step.offset;
    } else {
      THESEUS_TRY(outs.find(step.to, step, piece.out));
      piece.out_turns = take_turn(piece.out);
    }
    pieces_.push_back(piece);
  }
  return {};
}

bool RelayExecution::is_due(size_t number) const {
  const Piece& piece = pieces_[number];
  return (piece.in == nullptr || piece.in_turns->head() == number) &&
         (piece.out == nullptr || piece.out_turns->head() == number);
}

bool RelayExecution::forward(size_t number) {
  if (!is_due(number)) return false;
  const Piece& piece = pieces_[number];
  const void* data = piece.source;
  if (piece.in != nullptr) {
    const Message* message = piece.in->peek();
    if (message == nullptr) return false;
    if (message->signature_hash != piece.tag->hash || message->bytes != piece.bytes ||
        message->kind != MessageKind::Copied) {
      status_ = transfer_mismatch(piece.tag->signature, piece.in->peer_signature());
      return false;
    }
    data = message->data;
  }
  if (piece.out == nullptr) {
    copy_received(piece.target, data, piece.bytes);
  } else {
    piece.out->set_tag(*piece.tag);
    void* const slot = piece.out->acquire(piece.bytes);
    if (slot == nullptr) return false;
    piece.out->fill(slot, data, piece.bytes);
    piece.out->commit(piece.bytes);
    ++piece.out_turns->next;
  }
  if (piece.in != nullptr) {
    piece.in->release();
    ++piece.in_turns->next;
  }
  ++forwarded_;
  return true;
}

Advance RelayExecution::advance() {
  const size_t before = forwarded_;
  for (const auto& [port, turns] : turns_) {
    while (!turns.done() && forward(turns.head())) {
    }
    if (!status_.ok()) return Advance::Failed;
  }
  if (forwarded_ == pieces_.size()) return Advance::Done;
  return forwarded_ > before ? Advance::Progressed : Advance::Blocked;
}

// Every port with pieces left is needed, whether or not its next piece is due.
void RelayExecution::list_awaited(Awaited& awaited) {
  for (const auto& [port, turns] : turns_) {
    if (turns.done()) continue;
    const Piece& piece = pieces_[turns.head()];
    if (&turns == piece.in_turns) {
      awaited.messages.push_back(piece.in);
    } else {
      awaited.ranks.push_back(port->peer());
    }
  }
}

}  // namespace theseus
