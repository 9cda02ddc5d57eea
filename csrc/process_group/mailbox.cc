#include "process_group/mailbox.h"

#include <algorithm>
#include <cstring>

namespace theseus::pg {
namespace {

using Kind = FrameHeader::Kind;

// An eager message's cost in the window: its bytes, plus about the receiver's overhead for keeping it.
size_t window_cost(size_t bytes) { return bytes + 256; }

// Frames describe themselves, so all are sent under one signature.
const SignatureTag& frame_signature() {
  static const SignatureTag tag = transfer_tag(/*rank=*/-1, Collective::SendRecv, 0, DataType::Int8, 0);
  return tag;
}

std::string text_of(const TypeName& type) { return {type.data(), strnlen(type.data(), type.size())}; }

bool matches(const Posted& receive, int source, int tag) {
  return receive.tag == tag && (receive.peer == source || receive.peer == kAnySource);
}

// As with gloo, a message may be shorter than its tensor. Unlike there, only bytes may be read as another type.
Status check_fit(const Posted& receive, int source, const FrameHeader& message) {
  const TypeName bytes = type_name_of("uint8");
  const bool same_type = receive.type == message.type || receive.type == bytes || message.type == bytes;
  if (same_type && message.bytes <= receive.bytes) return {};
  return Status::usage("mismatched calls: with tag " + std::to_string(message.tag) + ", rank " +
                       std::to_string(source) + " sends " + std::to_string(message.bytes) + " bytes of torch." +
                       text_of(message.type) + ", but the tensor that receives them holds " +
                       std::to_string(receive.bytes) + " bytes of torch." + text_of(receive.type));
}

void finish(Posted& posted, const Status& status, int source = kAnySource) {
  const std::shared_ptr<Request> request = std::move(posted.request);
  if (request == nullptr) return;
  if (status.ok()) request->job().copy_results();
  request->end(status, source);
}

Status refused_by(int rank) {
  return Status::usage("mismatched calls: the tensor that receives this message on rank " + std::to_string(rank) +
                       " is too short, or of another type");
}

Status malformed_frame(int rank) { return Status::remote("malformed frame from rank " + std::to_string(rank)); }

}  // namespace

TypeName type_name_of(std::string_view name) {
  TypeName padded{};
  name.copy(padded.data(), padded.size());
  return padded;
}

// --- Matching.

void Mailbox::post(Posted posted) { posted.sends ? post_send(std::move(posted)) : post_receive(std::move(posted)); }

void Mailbox::post_send(Posted send) {
  FrameHeader header{Kind::Eager, send.tag, send.bytes, 0, send.type};
  if (send.peer == rank_) {
    ++own_sends_;
    return arrive({rank_, header, {}, std::move(send)});
  }
  Peer& peer = peers_[send.peer];
  // A rank that only sends has no other occasion to read its credits.
  if (peer.eager_ahead > kEagerWindow / 2) note(send.peer, read(send.peer, peer, true));
  if (!peer.gone.ok()) return finish(send, peer.gone);
  if (send.bytes <= kLargestEagerMessage && peer.eager_ahead + window_cost(send.bytes) <= kEagerWindow) {
    peer.eager_ahead += window_cost(send.bytes);
    peer.outgoing.push_back({header, std::move(send)});
    return;
  }
  header.kind = Kind::Offer;
  header.id = peer.next_offer++;
  peer.offered.emplace(header.id, std::move(send));
  peer.outgoing.push_back({header, {}});
}

void Mailbox::post_receive(Posted receive) {
  const auto message = std::ranges::find_if(
      unexpected_, [&](const Unexpected& each) { return matches(receive, each.source, each.header.tag); });
  if (message != unexpected_.end()) {
    Unexpected taken = std::move(*message);
    unexpected_.erase(message);
    return deliver(std::move(taken), std::move(receive));
  }
  if (receive.peer == kAnySource) {
    if (alone()) return finish(receive, peers_.begin()->second.gone);
    for (int rank = 0; rank < size_; ++rank) {
      if (rank != rank_) peers_.try_emplace(rank);
    }
    ++any_source_receives_;
  } else if (receive.peer != rank_) {
    Peer& peer = peers_[receive.peer];
    if (peer.exhausted) return finish(receive, peer.gone);
    ++peer.receives;
  }
  receives_.push_back(std::move(receive));
}

// The oldest receive that matches; one without a request where there is none.
Posted Mailbox::take_receive(int source, int tag) {
  const auto found = std::ranges::find_if(receives_, [&](const Posted& each) { return matches(each, source, tag); });
  if (found == receives_.end()) return {};
  Posted receive = std::move(*found);
  receives_.erase(found);
  if (receive.peer == kAnySource) {
    --any_source_receives_;
  } else if (source != rank_) {
    --peers_[source].receives;
  }
  last_source_ = source;
  return receive;
}

void Mailbox::arrive(Unexpected message) {
  Posted receive = take_receive(message.source, message.header.tag);
  if (receive.request == nullptr) return unexpected_.push_back(std::move(message));
  deliver(std::move(message), std::move(receive));
}

void Mailbox::deliver(Unexpected message, Posted receive) {
  const FrameHeader& header = message.header;
  const Status fit = check_fit(receive, message.source, header);
  if (header.kind == Kind::Offer) {
    Peer& peer = peers_[message.source];
    if (!peer.gone.ok()) return finish(receive, peer.gone);
    peer.outgoing.push_back({{fit.ok() ? Kind::Accept : Kind::Refuse, header.tag, header.bytes, header.id}, {}});
    if (!fit.ok()) return finish(receive, fit);
    peer.accepted.emplace(header.id, std::move(receive));
    return;
  }
  const bool own = message.source == rank_;
  if (own) --own_sends_;
  if (fit.ok() && header.bytes > 0) {
    std::memmove(receive.data, own ? message.own_send.data : message.payload.data(), header.bytes);
  }
  own ? finish(message.own_send, fit) : return_credit(message.source, header);
  finish(receive, fit, message.source);
}

// Credit is returned in batches, so that credit frames are rare.
void Mailbox::return_credit(int source, const FrameHeader& header) {
  Peer& peer = peers_[source];
  peer.eager_taken += window_cost(header.bytes);
  if (peer.eager_taken < kEagerWindow / 4 || !peer.gone.ok()) return;
  peer.outgoing.push_back({{Kind::Credit, 0, std::exchange(peer.eager_taken, 0)}, {}});
}

// --- Frames.

// A message that no receive waits for stays in the transport: it costs no memory here, and will need no second copy.
bool Mailbox::must_read(const Peer& peer) const {
  return !peer.exhausted && (peer.receives > 0 || any_source_receives_ > 0 || peer.reading_payload ||
                             !peer.accepted.empty() || !peer.offered.empty() || !peer.outgoing.empty());
}

bool Mailbox::advance() {
  bool progressed = false;
  auto next = peers_.upper_bound(last_source_);
  for (size_t visited = 0; visited < peers_.size(); ++visited, ++next) {
    if (next == peers_.end()) next = peers_.begin();
    auto& [rank, peer] = *next;
    progressed |= note(rank, write(rank, peer));
    progressed |= note(rank, read(rank, peer, false));
  }
  return progressed;
}

// Returns whether anything has changed. An error ends the streams to and from `rank`.
bool Mailbox::note(int rank, const Result<bool>& moved) {
  if (!moved.ok()) lose(rank, moved.status());
  return !moved.ok() || *moved;
}

Result<bool> Mailbox::write(int rank, Peer& peer) {
  bool progressed = false;
  while (!peer.outgoing.empty()) {
    Outgoing& frame = peer.outgoing.front();
    if (!peer.writing.has_value()) {
      const void* data = peer.writing_payload ? static_cast<const void*>(frame.send.data) : &frame.header;
      const size_t bytes = peer.writing_payload ? frame.send.bytes : sizeof frame.header;
      peer.writing = transport_.send(rank, data, bytes, frame_signature());
    }
    const Advance state = peer.writing->advance();
    if (state == Advance::Failed) return peer.writing->status();
    progressed |= state != Advance::Blocked;
    if (state != Advance::Done) break;
    peer.writing.reset();
    peer.writing_payload = !peer.writing_payload && frame.send.bytes > 0;
    if (peer.writing_payload) continue;
    frame.send.peer = rank;  // a frame without a message has to reach the kernel as well
    written_.push_back(std::move(frame.send));
    peer.outgoing.pop_front();
  }
  return progressed;
}

void Mailbox::begin_reading(int rank, Peer& peer, void* data, size_t bytes) {
  peer.reading = transport_.receive(rank, data, bytes, frame_signature());
}

Result<bool> Mailbox::read(int rank, Peer& peer, bool anyway) {
  bool progressed = false;
  while (must_read(peer) || (anyway && !peer.exhausted)) {
    if (!peer.reading.has_value()) begin_reading(rank, peer, &peer.header, sizeof peer.header);
    RecvTransfer& transfer = *peer.reading;  // NOLINT(bugprone-unchecked-optional-access): begun above
    const Advance state = transfer.advance();
    if (state == Advance::Failed) return transfer.status();
    progressed |= state != Advance::Blocked;
    if (state != Advance::Done) break;
    peer.reading.reset();
    if (peer.reading_payload) {
      take_payload(rank, peer);
    } else {
      THESEUS_TRY(take_header(rank, peer));
    }
  }
  return progressed;
}

Status Mailbox::take_header(int rank, Peer& peer) {
  const FrameHeader& header = peer.header;
  switch (header.kind) {
    case Kind::None: break;
    case Kind::Eager:
      if (header.bytes > kLargestEagerMessage) break;
      peer.target = take_receive(rank, header.tag);
      expect_payload(rank, peer);
      return {};
    case Kind::Offer: arrive({rank, header, {}, {}}); return {};
    case Kind::Accept:
    case Kind::Refuse: {
      auto offer = peer.offered.extract(header.id);
      if (offer.empty() && !peer.gone.ok()) return {};  // that send has failed since
      if (offer.empty()) break;
      Posted& send = offer.mapped();
      if (header.kind == Kind::Refuse) {
        finish(send, refused_by(rank));
      } else {
        const FrameHeader data{Kind::Data, send.tag, send.bytes, header.id, send.type};
        peer.outgoing.push_back({data, std::move(send)});
      }
      return {};
    }
    case Kind::Data: {
      const auto receive = peer.accepted.find(header.id);
      if (receive == peer.accepted.end() || !check_fit(receive->second, rank, header).ok()) break;
      peer.target = std::move(peer.accepted.extract(receive).mapped());
      expect_payload(rank, peer);
      return {};
    }
    case Kind::Credit:
      if (header.bytes > peer.eager_ahead) break;
      peer.eager_ahead -= header.bytes;
      return {};
  }
  return malformed_frame(rank);
}

// Receives straight into the target if there is one that fits; otherwise into spare memory, since the bytes arrive
// anyway.
void Mailbox::expect_payload(int rank, Peer& peer) {
  const size_t bytes = peer.header.bytes;
  if (bytes == 0) return take_payload(rank, peer);
  const bool direct = peer.target.request != nullptr && check_fit(peer.target, rank, peer.header).ok();
  if (!direct) peer.spare.resize(bytes);
  peer.reading_payload = true;
  begin_reading(rank, peer, direct ? peer.target.data : peer.spare.data(), bytes);
}

void Mailbox::take_payload(int rank, Peer& peer) {
  peer.reading_payload = false;
  std::vector<std::byte> spare = std::exchange(peer.spare, {});
  if (peer.target.request == nullptr) return arrive({rank, peer.header, std::move(spare), {}});
  if (peer.header.kind == Kind::Eager) return_credit(rank, peer.header);
  finish(peer.target, check_fit(peer.target, rank, peer.header), rank);
}

bool Mailbox::confirm_written(const std::vector<int>& unsent) {
  return std::erase_if(written_, [&](Posted& send) {
           if (std::ranges::find(unsent, send.peer) != unsent.end()) return false;
           finish(send, {});
           return true;
         }) > 0;
}

// --- Outstanding messages, and their failure.

bool Mailbox::busy() const {
  return !receives_.empty() || !written_.empty() || own_sends_ > 0 ||
         std::ranges::any_of(peers_, [this](const auto& each) { return must_read(each.second); });
}

bool Mailbox::sending() const {
  return !written_.empty() || std::ranges::any_of(peers_, [](const auto& each) {
    const auto is_message = [](const Outgoing& frame) { return frame.send.request != nullptr; };
    return !each.second.offered.empty() || std::ranges::any_of(each.second.outgoing, is_message);
  });
}

std::vector<int> Mailbox::awaited_peers() const {
  std::vector<int> ranks;
  for (const auto& [rank, peer] : peers_) {
    const bool unconfirmed = std::ranges::find(written_, rank, &Posted::peer) != written_.end();
    if (must_read(peer) || unconfirmed) ranks.push_back(rank);
  }
  return ranks;
}

const Posted* Mailbox::longest_awaited() const {
  const Posted* longest = nullptr;
  const auto consider = [&longest](const Posted& posted) {
    if (posted.request == nullptr || posted.request->awaited_since_ns() == 0) return;
    if (longest == nullptr || posted.request->awaited_since_ns() < longest->request->awaited_since_ns()) {
      longest = &posted;
    }
  };
  std::ranges::for_each(receives_, consider);
  std::ranges::for_each(written_, consider);
  if (own_sends_ > 0) {
    for (const Unexpected& message : unexpected_) consider(message.own_send);
  }
  for (const auto& [rank, peer] : peers_) {
    for (const Outgoing& frame : peer.outgoing) consider(frame.send);
    for (const auto& [id, send] : peer.offered) consider(send);
    for (const auto& [id, receive] : peer.accepted) consider(receive);
    consider(peer.target);
  }
  return longest;
}

bool Mailbox::alone() const { return size_ > 1 && exhausted_peers_ == size_ - 1; }

void Mailbox::end_receives(const std::function<bool(const Posted&)>& chosen, const Status& why) {
  receives_.remove_if([&](Posted& receive) {
    if (!chosen(receive)) return false;
    if (receive.peer == kAnySource) {
      --any_source_receives_;
    } else if (receive.peer != rank_) {
      --peers_[receive.peer].receives;
    }
    finish(receive, why);
    return true;
  });
}

void Mailbox::cancel_receives(std::optional<int> tag, const Status& why) {
  end_receives([tag](const Posted& receive) { return !tag.has_value() || receive.tag == *tag; }, why);
}

void Mailbox::depart(int rank, const Status& why) {
  Peer& peer = peers_[rank];
  if (!peer.gone.ok()) return;
  peer.gone = why;
  peer.writing.reset();
  std::erase_if(written_, [&](Posted& send) {
    if (send.peer == rank) finish(send, why);
    return send.peer == rank;
  });
  for (Outgoing& frame : std::exchange(peer.outgoing, {})) finish(frame.send, why);
  for (auto& [id, send] : std::exchange(peer.offered, {})) finish(send, why);
}

void Mailbox::drain_departed(const std::function<bool(RecvPort&)>& exhausted) {
  for (auto& [rank, peer] : peers_) {
    if (peer.gone.ok() || !must_read(peer) || !peer.reading.has_value()) continue;
    Awaited awaited;
    peer.reading->list_awaited(awaited);
    if (awaited.messages.empty() || exhausted(*awaited.messages.front())) lose(rank, peer.gone);
  }
}

// Fails all traffic to and from `rank`.
void Mailbox::lose(int rank, const Status& why) {
  depart(rank, why);
  Peer& peer = peers_[rank];
  if (std::exchange(peer.exhausted, true)) return;
  ++exhausted_peers_;
  peer.reading.reset();
  for (auto& [id, receive] : std::exchange(peer.accepted, {})) finish(receive, why);
  finish(peer.target, why);
  end_receives([&](const Posted& each) { return each.peer == rank || (each.peer == kAnySource && alone()); }, why);
}

void Mailbox::fail(const Status& why) {
  for (auto& [rank, peer] : peers_) lose(rank, why);
  cancel_receives(std::nullopt, why);
  for (Unexpected& message : std::exchange(unexpected_, {})) finish(message.own_send, why);
  own_sends_ = 0;
}

}  // namespace theseus::pg
