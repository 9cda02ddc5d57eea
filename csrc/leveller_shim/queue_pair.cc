#include "leveller_shim/queue_pair.h"

#include <algorithm>
#include <cerrno>
#include <utility>

#include "leveller_shim/verbs/attributes.h"

namespace theseus::rdma {
namespace {

constexpr uint64_t kMarkerId = 0x7468657365757321;
constexpr uint32_t kPsnMask = 0xffffff;
constexpr uint8_t kEcnBits = 3;
// The step to RTR times out while the peer's address does not resolve. As many tries as NCCL makes by default.
constexpr int kTriesToReceive = 35;

}  // namespace

QueuePair::QueuePair(Verbs& verbs, ibv_qp* qp, const ibv_qp_cap& limits, bool all_signalled, int refusal,
                     const Config& config, const Rules& rules)
    : verbs_(verbs),
      qp_(qp),
      limits_(limits),
      all_signalled_(all_signalled),
      refusal_(refusal),
      config_(config),
      rules_(rules) {}

void QueuePair::note(const ibv_send_wr& request, bool marker) {
  // A window bound to the pair would not survive RESET.
  if (request.opcode == IBV_WR_BIND_MW) refuse(EOPNOTSUPP);
  if (!noting()) return;
  sent_.push_back({all_signalled_ || (request.send_flags & IBV_SEND_SIGNALED) != 0, marker});
  markers_ += marker ? 1 : 0;
}

void QueuePair::drop_notes() {
  sent_.clear();
  receives_.clear();
  markers_ = 0;
}

void QueuePair::refuse(int error) {
  refusal_ = error;
  drop_notes();
}

void QueuePair::fail() {
  ibv_qp_attr attributes{};
  attributes.qp_state = IBV_QPS_ERR;
  (void)verbs_.modify_qp(qp_, &attributes, IBV_QP_STATE);
  failed_ = true;
  drop_notes();
}

int QueuePair::send(ibv_send_wr& request, bool marker) {
  ibv_send_wr* const next = request.next;
  request.next = nullptr;
  ibv_send_wr* bad = nullptr;
  const int error = verbs_.post_send(qp_, &request, &bad);
  request.next = next;
  if (error == 0) note(request, marker);
  return error;
}

size_t QueuePair::room() const { return sends() - std::min<size_t>(sends(), sent_.size() - markers_ + held_.size()); }

bool QueuePair::within_limits(const ibv_send_wr& request) const {
  if (request.num_sge < 0) return false;
  if ((request.send_flags & IBV_SEND_INLINE) == 0)
    return static_cast<uint32_t>(request.num_sge) <= limits_.max_send_sge;
  uint64_t bytes = 0;
  for (int i = 0; i < request.num_sge; ++i) bytes += request.sg_list[i].length;
  return bytes <= limits_.max_inline_data;
}

int QueuePair::post_send(ibv_send_wr* request, ibv_send_wr** bad) {
  if (!holding() && held_.empty()) {
    const int error = verbs_.post_send(qp_, request, bad);
    for (const ibv_send_wr* const end = error == 0 ? nullptr : *bad; request != end; request = request->next) {
      note(*request, false);
    }
    return error;
  }
  // Held ones that found no room stay first in line.
  for (; request != nullptr; request = request->next) {
    if (room() == 0 || !within_limits(*request)) {
      *bad = request;
      return room() == 0 ? ENOMEM : EINVAL;
    }
    held_.emplace_back(*request);
  }
  return 0;
}

int QueuePair::post_batch(ibv_send_wr* requests) {
  size_t count = 0;
  for (const ibv_send_wr* each = requests; each != nullptr; each = each->next, ++count) {
    if (!within_limits(*each)) return EINVAL;
  }
  if (count > room()) return ENOMEM;
  ibv_send_wr* bad = nullptr;
  const int error = post_send(requests, &bad);
  if (error != 0 && bad != requests) fail();  // a part is under way, and the application will think that none is
  return error;
}

int QueuePair::post_recv(ibv_recv_wr* request, ibv_recv_wr** bad) {
  const int error = verbs_.post_recv(qp_, request, bad);
  for (const ibv_recv_wr* const end = error == 0 ? nullptr : *bad; request != end; request = request->next) {
    if (noting()) receives_.emplace_back(*request);
  }
  return error;
}

bool QueuePair::completed(const ibv_wc& completion) {
  if (completion.status != IBV_WC_SUCCESS) {
    // The pair is in error: everything still posted comes back flushed, and nothing is left to account for.
    failed_ = true;
    drop_notes();
  }
  if (!noting()) return completion.wr_id != kMarkerId;
  if ((completion.opcode & IBV_WC_RECV) != 0) {
    if (qp_->srq == nullptr && !receives_.empty()) receives_.pop_front();
    return true;
  }
  // One completion stands for its own request and all before it.
  while (!sent_.empty()) {
    const Sent sent = sent_.front();
    sent_.pop_front();
    markers_ -= sent.marker ? 1 : 0;
    if (sent.signalled) return !sent.marker;
  }
  return true;
}

int QueuePair::modify(ibv_qp_attr* attributes, int mask) {
  ibv_qp_attr asked = *attributes;
  const bool addressed = (mask & IBV_QP_AV) != 0;
  const bool has_dscp = addressed && verbs_.has_dscp(asked.ah_attr);
  if (has_dscp && wanted_.has_value() && refusal_ == 0) {
    // The class is LEVELLER's. The application supplies the two ECN bits where that has none, as in FabricClasses::of.
    const int ecn = (wanted_->traffic_class & kEcnBits) == 0 ? asked.ah_attr.grh.traffic_class & kEcnBits : 0;
    asked.ah_attr.grh.traffic_class = static_cast<uint8_t>(wanted_->traffic_class | ecn);
    asked.ah_attr.sl = wanted_->service_level;
  }
  const int error = verbs_.modify_qp(qp_, &asked, mask);
  if (error != 0) return error;
  if ((mask & IBV_QP_STATE) != 0 && asked.qp_state == IBV_QPS_RESET) {
    saved_ = {};
    saved_mask_ = 0;
    ece_.reset();
    drop_notes();
    held_.clear();  // as RESET does with what is posted
    failed_ = granted_ = sought_ = false;
    peer_access_.reset();
    granted_number_ = answered_number_ = excused_number_ = 0;
    peer_drains_ = false;
    deadline_ = 0;  // a change under way is given up
    return 0;
  }
  copy_attributes(saved_, asked, mask);
  saved_mask_ |= mask;
  if (addressed) {
    own_class_ = {attributes->ah_attr.grh.traffic_class, attributes->ah_attr.sl};
    has_dscp_ = has_dscp;
  }
  if ((mask & IBV_QP_STATE) != 0 && asked.qp_state == IBV_QPS_ERR) {
    failed_ = true;
    drop_notes();
    release();
  }
  return 0;
}

int QueuePair::set_ece(ibv_ece* options) {
  const int error = verbs_.set_ece(qp_, options);
  if (error == 0) ece_ = *options;
  return error;
}

int QueuePair::refusal() const {
  if (refusal_ != 0) return refusal_;
  if (failed_) return ENOTCONN;
  constexpr int kUnsupported = IBV_QP_ALT_PATH | IBV_QP_PATH_MIG_STATE | IBV_QP_QKEY | IBV_QP_RATE_LIMIT;
  if (qp_->qp_type != IBV_QPT_RC || (saved_mask_ & kUnsupported) != 0) return EOPNOTSUPP;
  return connected() && !has_dscp_ ? EPROTONOSUPPORT : 0;
}

void QueuePair::request(FabricClass wanted, int64_t now, Outputs& out) {
  wanted_ = wanted;
  if (const int error = refusal(); error != 0) return finish(error, out);
  if (!connected()) return;  // modify() puts it into the address vector
  if (wanted == fabric_class()) return finish(0, out);
  if (phase_ == Phase::kSteady) phase_ = Phase::kQueued;
  if (phase_ == Phase::kSeeking && deadline_ != 0) deadline_ = now + config_.change_ns;
}

void QueuePair::begin(int64_t now, Outputs& out) {
  if (const int error = refusal(); error != 0) return finish(error, out);
  // The application may have reset or reconnected the pair while the change was queued.
  if (!connected()) return finish(ETIMEDOUT, out);
  if (wanted_ == fabric_class()) return finish(0, out);
  begun_at_ = now;
  resolved_ = peer_drains_ = false;
  received_psn_.reset();
  enter(Phase::kSeeking, now);
}

void QueuePair::enter(Phase phase, int64_t now) {
  phase_ = phase;
  deadline_ = now + config_.change_ns;
  ask_at_ = now;
  pause_ns_ = config_.ask_again_ns;
}

bool QueuePair::due(int64_t now) {
  if (now < ask_at_) return false;
  ask_at_ = now + pause_ns_;
  pause_ns_ = std::min(2 * pause_ns_, config_.ask_at_least_ns);
  return true;
}

void QueuePair::receive(const Message& message, int64_t now) {
  if (message.from != saved_.dest_qp_num || !connected() || failed_) return;
  peer_access_ = message.access;
  const auto newer = [](uint32_t a, uint32_t b) { return static_cast<int32_t>(a - b) > 0; };
  const bool answers_us = phase_ == Phase::kAsking && message.number - first_number_ < asked_.size();
  switch (message.kind) {
    case Message::kSeek: sought_ = refusal() == 0; return;
    case Message::kHold:
      if (refusal() != 0 || !markable() || (granted_number_ != 0 && !newer(message.number, granted_number_))) return;
      granted_ = true;
      granted_number_ = message.number;
      granted_until_ = now + config_.lease_ns;
      return;
    case Message::kRelease:
      if (granted_ && !newer(granted_number_, message.number)) granted_ = false;
      return;
    case Message::kHeld:
      if (answers_us) peer_held_ = message;
      return;
    case Message::kDraining: peer_drains_ |= answers_us; return;
    default: return;
  }
}

bool QueuePair::markable() const {
  const uint32_t access = config_.ask_peer ? peer_access_.value_or(0) : uint32_t{IBV_ACCESS_REMOTE_WRITE};
  return sent_.empty() || sent_.back().signalled || (access & IBV_ACCESS_REMOTE_WRITE) != 0;
}

void QueuePair::mark_end() {
  if (!rules_.drain || sent_.empty() || sent_.back().signalled || failed_) return;
  // Nothing is written: a length of zero needs no key and leaves no completion at the peer.
  ibv_send_wr marker{};
  marker.wr_id = kMarkerId;
  marker.opcode = IBV_WR_RDMA_WRITE;
  marker.send_flags = IBV_SEND_SIGNALED;
  (void)send(marker, true);  // no room now: tried again at the next step
}

void QueuePair::release() {
  while (!held_.empty()) {
    ibv_send_wr& request = held_.front().request();
    const int error = send(request, false);
    // No room: the next step goes on. Some devices also say so of a request that will never fit.
    if (error == ENOMEM && !(noting() && sent_.empty())) return;
    if (error != 0) {
      // The application was told that it is posted. An empty request takes its place, and completes with an error.
      fail();
      ibv_send_wr empty{};
      empty.wr_id = request.wr_id;
      empty.opcode = IBV_WR_SEND;
      empty.send_flags = IBV_SEND_SIGNALED;
      if (send(empty, false) == ENOMEM) return;
    }
    held_.pop_front();
  }
}

void QueuePair::finish(int error, Outputs& out) {
  if (phase_ == Phase::kAsking && !asked_.empty()) {
    out.messages.push_back(message(Message::kRelease, number_));
  }
  phase_ = Phase::kSteady;
  asked_.clear();
  peer_held_.reset();
  out.marked.push_back({qp_->qp_num, traffic_class(), error});
}

Message QueuePair::message(Message::Kind kind, uint32_t number) const {
  return {.kind = kind, .from = qp_->qp_num, .to = peer(), .number = number, .access = saved_.qp_access_flags};
}

void QueuePair::seek(int64_t now, Outputs& out) {
  if (config_.ask_peer && !peer_access_.has_value()) {
    if (due(now)) out.messages.push_back(message(Message::kSeek, 0));
    return;
  }
  if (!resolved_) {
    const int error = verbs_.resolve(address());
    if (error == EINPROGRESS) return;
    if (error != 0) return finish(ENETUNREACH, out);
    resolved_ = true;
  }
  // Where neither the last post has a completion nor a marker is allowed, a later post will do.
  if (markable()) enter(Phase::kDraining, now);
}

void QueuePair::grant(Outputs& out) {
  if (answered_number_ == granted_number_ || refusal_ != 0) return;
  if (!drained()) {
    if (std::exchange(excused_number_, granted_number_) != granted_number_) {
      out.messages.push_back(message(Message::kDraining, granted_number_));
    }
    return;
  }
  ibv_qp_attr now{};
  if (verbs_.query_qp(qp_, &now, IBV_QP_SQ_PSN | IBV_QP_RQ_PSN) != 0) return;
  answered_number_ = granted_number_;
  Message held = message(Message::kHeld, granted_number_);
  held.sq_psn = can_send() ? now.sq_psn & kPsnMask : Message::kNoPsn;
  held.rq_psn = now.rq_psn & kPsnMask;
  out.messages.push_back(held);
}

void QueuePair::ask(int64_t now, Outputs& out) {
  if (!due(now)) return;
  out.messages.push_back(message(Message::kHold, ++number_));
  if (asked_.empty()) first_number_ = number_;
  asked_.push_back(now);
}

// A peer that stands still may wait for what is held here, such as for a receive that follows a completion.
bool QueuePair::peer_progresses(int64_t now) {
  ibv_qp_attr numbers{};
  if (!std::exchange(peer_drains_, false) || now - asked_.front() >= config_.peer_drain_ns ||
      verbs_.query_qp(qp_, &numbers, IBV_QP_RQ_PSN) != 0) {
    return false;
  }
  return std::exchange(received_psn_, numbers.rq_psn) != numbers.rq_psn;
}

void QueuePair::watch(int64_t now, Outputs& out) {
  if (const int error = refusal(); error != 0) return finish(error, out);
  if (now < deadline_) return;
  if (phase_ == Phase::kSeeking) {
    if (config_.ask_peer && !peer_access_.has_value()) return finish(EHOSTUNREACH, out);
    return finish(resolved_ ? ETIMEDOUT : ENETUNREACH, out);
  }
  const bool progresses = phase_ == Phase::kDraining ? deadline_ != 0 : peer_progresses(now);
  if (!progresses) return finish(ETIMEDOUT, out);
  deadline_ = now + config_.change_ns;
}

void QueuePair::advance(int64_t now, Outputs& out) {
  if (granted_ && (now >= granted_until_ || failed_)) granted_ = false;
  if (std::exchange(sought_, false)) out.messages.push_back(message(Message::kHere, 0));
  if (changing()) watch(now, out);
  if (phase_ == Phase::kSeeking) seek(now, out);
  if (polling()) mark_end();
  if (granted_) grant(out);
  if (phase_ == Phase::kDraining && drained()) enter(Phase::kAsking, now);
  if (phase_ == Phase::kAsking) change(now, out);
  if (!holding()) release();
}

void QueuePair::change(int64_t now, Outputs& out) {
  if (config_.ask_peer) {
    // An answer that is too old is none: the lease could end under our hands.
    const int64_t fresh = config_.lease_ns - config_.rebuild_ns;
    if (peer_held_.has_value() && now - asked_[peer_held_->number - first_number_] > fresh) peer_held_.reset();
    if (!peer_held_.has_value()) return ask(now, out);
  }
  ibv_qp_attr numbers{};
  int error = verbs_.query_qp(qp_, &numbers, IBV_QP_SQ_PSN | IBV_QP_RQ_PSN);
  const auto differ = [](uint32_t sent, uint32_t expected) {
    return sent != Message::kNoPsn && ((sent ^ expected) & kPsnMask) != 0;
  };
  const uint32_t next_sent = can_send() ? numbers.sq_psn & kPsnMask : Message::kNoPsn;
  if (error == 0 && config_.ask_peer &&
      (differ(next_sent, peer_held_->rq_psn) || differ(peer_held_->sq_psn, numbers.rq_psn))) {
    error = EPROTO;  // the device does not report its live sequence numbers, or the peer is not paused
  }
  finish(error != 0 ? error : rebuild(numbers), out);
}

int QueuePair::repost() {
  if (!rules_.repost_receives) return 0;
  for (ReceiveCopy& receive : receives_) {
    ibv_recv_wr request = receive.request();
    ibv_recv_wr* bad = nullptr;
    if (const int error = verbs_.post_recv(qp_, &request, &bad); error != 0) return error;
  }
  return 0;
}

int QueuePair::connect(const ibv_qp_attr& numbers, FabricClass wanted) {
  ibv_qp_attr next = saved_;
  next.ah_attr.grh.traffic_class = wanted.traffic_class;
  next.ah_attr.sl = wanted.service_level;
  if (rules_.restore_psn) {
    next.sq_psn = numbers.sq_psn & kPsnMask;
    next.rq_psn = numbers.rq_psn & kPsnMask;
  }
  const auto step = [&](ibv_qp_state state, int mask) {
    next.qp_state = state;
    return verbs_.modify_qp(qp_, &next, mask | IBV_QP_STATE);
  };
  int error = step(IBV_QPS_RESET, 0);
  if (error == 0) error = step(IBV_QPS_INIT, IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS);
  if (error == 0 && ece_.has_value()) error = verbs_.set_ece(qp_, &*ece_);
  if (error == 0) error = repost();  // before RTR, so that the peer never finds none
  if (error != 0) return error;
  int tries = 0;
  do {
    error = step(IBV_QPS_RTR, IBV_QP_AV | IBV_QP_PATH_MTU | IBV_QP_DEST_QPN | IBV_QP_RQ_PSN |
                                  IBV_QP_MAX_DEST_RD_ATOMIC | IBV_QP_MIN_RNR_TIMER);
  } while (error == ETIMEDOUT && ++tries < kTriesToReceive);
  if (error == 0 && can_send()) {
    error = step(IBV_QPS_RTS,
                 IBV_QP_TIMEOUT | IBV_QP_RETRY_CNT | IBV_QP_RNR_RETRY | IBV_QP_SQ_PSN | IBV_QP_MAX_QP_RD_ATOMIC);
  }
  if (error == 0) saved_.ah_attr = next.ah_attr;
  return error;
}

int QueuePair::rebuild(const ibv_qp_attr& numbers) {
  ++rebuilt_;
  sent_.clear();
  markers_ = 0;
  const int error = connect(numbers, *wanted_);
  if (error != 0 && connect(numbers, fabric_class()) != 0) fail();  // neither way leads back
  return error;
}

}  // namespace theseus::rdma
