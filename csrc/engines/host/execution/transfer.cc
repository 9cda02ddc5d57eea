#include "engines/host/execution/transfer.h"

#include <algorithm>
#include <utility>

#include "kernels/copy.h"
#include "select/balance/group_vote.h"

namespace theseus {

// An all-to-all has no root, so the digest takes its place.
SignatureTag relayed_tag(SignatureTag tag, int32_t digest) {
  tag.signature.root = digest;
  return tag_of_signature(tag.signature);
}

SignatureTag slow_network_tag(SignatureTag tag) {
  tag.signature.plan = 1;
  return tag_of_signature(tag.signature);
}

Status transfer_mismatch(const RequestSignature& own, const RequestSignature& other) {
  if (own.collective != Collective::AllToAllV || describe(own) != describe(other)) return mismatch(own, other);
  return Status::usage("mismatched calls: in AllToAllV, request " + std::to_string(own.request) +
                       ", the send counts of the ranks on the host of rank " + std::to_string(other.rank) +
                       " differ from the receive counts of the ranks on the host of rank " + std::to_string(own.rank));
}

SendTransfer::SendTransfer(const TransferRoute& route, const void* data, size_t bytes, const SignatureTag& tag,
                           std::span<const uint64_t> weights)
    : route_(route),
      data_(static_cast<const uint8_t*>(data)),
      bytes_(bytes),
      tag_(tag),
      striping_(bytes, route.piece_bytes, weights) {
  open(0);
}

bool SendTransfer::open(size_t rail) {
  const Result<SendPort*> port = route_.ports->send_port(route_.peer, static_cast<int>(rail), route_.channel);
  if (port.ok()) {
    port_ = *port;
  } else {
    status_ = port.status();
  }
  return port.ok();
}

size_t SendTransfer::cut() {
  held_ = false;
  cut_due_ = offset_ < bytes_;
  return bytes_ = offset_;
}

bool SendTransfer::post(size_t bytes, size_t next_rail) {
  tag_.signature.next_rail = static_cast<uint8_t>(next_rail);
  port_->set_tag(tag_);
  if (BorrowedMemory::pays(*port_, bytes)) {
    if (!borrowed_.send(*port_, data_ + offset_, bytes)) return false;
  } else {
    void* const slot = port_->acquire(bytes);
    if (slot == nullptr) return false;
    port_->fill(slot, data_ + offset_, bytes);
    port_->commit(bytes);
  }
  begun_ = true;
  offset_ += bytes;
  return true;
}

bool SendTransfer::post_next() {
  if (!begun_ && (held_ || cut_due_)) return post(0, 0);  // the receiver needs the ballot in any case
  if (held_) return false;
  if (cut_due_) {
    tag_.signature.request = kRestFollows;
    tag_ = tag_of_signature(tag_.signature);
    cut_due_ = !post(0, 0);
    return !cut_due_;
  }
  const size_t total = bytes_ > kLargestPiecewiseFetch ? kFetchIfCrowded : bytes_;
  if (!begun_ && route_.rails == 1 && bytes_ > route_.piece_bytes && port_->can_reference(data_, bytes_, total)) {
    port_->set_tag(tag_);
    if (!port_->post_reference(data_, bytes_)) return false;
    ticket_ = port_->posted();
    begun_ = true;
    offset_ = bytes_;
    return true;
  }
  const size_t rail = striping_.rail();
  if (!post(striping_.piece(), striping_.next_rail())) return false;
  striping_.pop();
  return striping_.rail() == rail || open(striping_.rail());
}

Advance SendTransfer::advance() {
  bool progressed = false;
  while (status_.ok() && !posted_all() && post_next()) progressed = true;
  if (!status_.ok()) return Advance::Failed;
  // At once, since the receiver may take this transfer only after one that is queued behind it.
  if (posted_all() && (ticket_ == 0 || port_->released() >= ticket_) && borrowed_.recall_all(Recall::Now))
    return Advance::Done;
  return progressed ? Advance::Progressed : Advance::Blocked;
}

void SendTransfer::list_awaited(Awaited& awaited) const {
  if (status_.ok() && (!posted_all() || port_->released() < ticket_)) awaited.ranks.push_back(route_.peer);
}

RecvTransfer::RecvTransfer(const TransferRoute& route, void* data, size_t bytes, const SignatureTag& tag)
    : route_(route), data_(static_cast<uint8_t*>(data)), bytes_(bytes), tag_(tag) {
  open(0);
}

bool RecvTransfer::open(size_t rail) {
  const Result<RecvPort*> port =
      rail < static_cast<size_t>(route_.rails)
          ? route_.ports->recv_port(route_.peer, static_cast<int>(rail), route_.channel)
          : Status::remote("malformed message from rank " + std::to_string(route_.peer) + ": it names rail " +
                           std::to_string(rail) + " of " + std::to_string(route_.rails));
  if (port.ok()) {
    port_ = *port;
    rail_ = rail;
  } else {
    status_ = port.status();
  }
  return port.ok();
}

// Only the next message is known to be this transfer's, and to come over this port.
void RecvTransfer::post_buffer() {
  const size_t room = std::min(bytes_ - offset_, route_.piece_bytes);
  if (!std::exchange(posted_, true) && room >= kSmallestBorrowed) port_->post_buffer(data_ + offset_, room);
}

Advance RecvTransfer::advance() {
  bool progressed = false;
  while (status_.ok() && !done()) {
    post_buffer();
    const Message* message = port_->peek();
    if (message == nullptr || !take(*message)) break;
    progressed = true;
  }
  if (!status_.ok()) return Advance::Failed;
  return done() ? Advance::Done : progressed ? Advance::Progressed : Advance::Blocked;
}

void RecvTransfer::list_awaited(Awaited& awaited) const {
  if (status_.ok()) awaited.messages.push_back(port_);
}

std::optional<uint32_t> RecvTransfer::ballot_of(const Message& message) const {
  if (message.signature_hash == tag_.hash) return kNoBallot;
  if (tag_.signature.collective == Collective::AllToAllV) {
    return message.signature_hash == slow_network_tag(tag_).hash ? std::optional(kSlowNetworkBallot) : std::nullopt;
  }
  const RequestSignature sent = port_->peer_signature();
  return base_hash(sent) == tag_.base ? std::optional(sent.request) : std::nullopt;
}

bool RecvTransfer::take(const Message& message) {
  const std::optional<uint32_t> ballot = ballot_of(message);
  const bool whole = message.kind != MessageKind::Copied;
  if (!ballot.has_value() || message.bytes > bytes_ - offset_ || (whole && message.bytes != bytes_)) {
    status_ = transfer_mismatch(tag_.signature, port_->peer_signature());
    return false;
  }
  if (*ballot == kRestFollows && cut_rule_ != CutRule::Accept) {
    if (cut_rule_ == CutRule::Wait) return false;
    status_ = Status::remote("rank " + std::to_string(route_.peer) + " has taken its send for part of an all-to-all");
    return false;
  }
  if (message.data != nullptr) {
    if (message.data != data_ + offset_) copy_received(data_ + offset_, message.data, message.bytes);
  } else if (message.bytes > 0) {
    status_ = port_->fetch(data_ + offset_, 0, message.bytes);
    if (!status_.ok()) return false;
  }
  if (whole && port_->peek() == nullptr) return false;
  offset_ += message.bytes;
  if (*ballot == kRestFollows) bytes_ = offset_;
  if (!ballot_.has_value()) ballot_ = ballot;
  const size_t next_rail = route_.rails > 1 && !done() ? port_->peer_signature().next_rail : rail_;
  port_->release();
  posted_ = false;
  return next_rail == rail_ || open(next_rail);
}

}  // namespace theseus
