#include "unit/leveller_shim/emulator/emu.h"

#include <algorithm>
#include <cerrno>
#include <climits>
#include <cstring>
#include <utility>

#include "unit/leveller_shim/emulator/emu_pair.h"

namespace theseus {

EmulatedVerbs::EmulatedVerbs(uint32_t first_number) : next_number_(first_number) {}
EmulatedVerbs::~EmulatedVerbs() = default;

ibv_cq* EmulatedVerbs::create_cq(int entries) {
  auto queue = std::make_unique<Queue>();
  queue->cq.cqe = entries;
  ibv_cq* const handle = &queue->cq;
  queues_[handle] = std::move(queue);
  return handle;
}

ibv_srq* EmulatedVerbs::create_srq() {
  auto srq = std::make_unique<Srq>();
  ibv_srq* const handle = &srq->srq;
  srqs_[handle] = std::move(srq);
  return handle;
}

ibv_qp* EmulatedVerbs::create_qp(ibv_cq* send_cq, ibv_cq* recv_cq, uint32_t sends, uint32_t receives,
                                 bool all_signalled, ibv_srq* srq) {
  auto pair = std::make_unique<Pair>();
  pair->qp.qp_num = next_number_++;
  pair->qp.qp_type = IBV_QPT_RC;
  pair->qp.send_cq = send_cq;
  pair->qp.recv_cq = recv_cq;
  pair->qp.srq = srq;
  pair->sends = sends;
  pair->receives = receives;
  pair->all_signalled = all_signalled;
  ibv_qp* const handle = &pair->qp;
  pairs_[handle->qp_num] = std::move(pair);
  return handle;
}

void EmulatedVerbs::limit_inline(ibv_qp* qp, uint32_t bytes) { pair(qp).inline_bytes = bytes; }

void EmulatedVerbs::destroy_qp(ibv_qp* qp) { pairs_.erase(qp->qp_num); }

int EmulatedVerbs::destroy_cq(ibv_cq* cq) {
  const auto uses = [cq](const auto& each) { return each.second->qp.send_cq == cq || each.second->qp.recv_cq == cq; };
  if (std::ranges::any_of(pairs_, uses)) return EBUSY;
  queues_.erase(cq);
  return 0;
}

uint64_t EmulatedVerbs::completed(ibv_cq* cq) const { return queues_.at(cq)->completed; }

EmulatedVerbs::Pair& EmulatedVerbs::pair(ibv_qp* qp) const { return *pairs_.at(qp->qp_num); }

int EmulatedVerbs::post_srq_recv(ibv_srq* srq, ibv_recv_wr* request) {
  for (; request != nullptr; request = request->next) srqs_.at(srq)->posted.push_back(Receive::of(*request));
  return 0;
}

int EmulatedVerbs::post_recv(ibv_qp* qp, ibv_recv_wr* request, ibv_recv_wr** bad) {
  Pair& self = pair(qp);
  for (; request != nullptr; request = request->next) {
    const bool full = self.posted.size() >= self.receives;
    if (full || self.state == IBV_QPS_RESET || qp->srq != nullptr) {
      *bad = request;
      return full ? ENOMEM : EINVAL;
    }
    self.posted.push_back(Receive::of(*request));
    if (self.state == IBV_QPS_ERR) flush(self);
  }
  return 0;
}

int EmulatedVerbs::post_send(ibv_qp* qp, ibv_send_wr* request, ibv_send_wr** bad) {
  Pair& self = pair(qp);
  for (; request != nullptr; request = request->next) {
    const bool is_inline = (request->send_flags & IBV_SEND_INLINE) != 0;
    const bool full = self.occupied >= self.sends || (is_inline && bytes_of(*request) > self.inline_bytes);
    const bool known = request->opcode <= IBV_WR_RDMA_READ;  // no atomics and no windows
    if (full || !known || (self.state != IBV_QPS_RTS && self.state != IBV_QPS_ERR)) {
      *bad = request;
      return full ? ENOMEM : EINVAL;
    }
    ++self.occupied;
    ++self.unsignalled;
    const auto readable = [&](const ibv_sge& piece) { return is_inline || !valid_key_ || valid_key_(*qp, piece, 0); };
    if (self.state == IBV_QPS_RTS && !std::all_of(request->sg_list, request->sg_list + request->num_sge, readable)) {
      self.outstanding.emplace_front().id = request->wr_id;
      fail(self, IBV_WC_LOC_PROT_ERR);
      continue;
    }
    Message message = Message::of(*request);
    message.signalled = self.all_signalled || (request->send_flags & IBV_SEND_SIGNALED) != 0;
    if (message.signalled) message.slots = std::exchange(self.unsignalled, 0);
    const uint32_t packets = std::max<uint32_t>(1, (message.length + packet_bytes(self) - 1) / packet_bytes(self));
    message.first = self.next_psn;
    message.packets = packets;
    self.next_psn = (self.next_psn + packets) & kPsnMask;
    self.outstanding.push_back(std::move(message));
    if (self.state == IBV_QPS_ERR) {
      flush(self);
    } else {
      if (self.outstanding.size() == 1) self.waited = 0;
      send_from(self, self.unsent);
    }
  }
  return 0;
}

int EmulatedVerbs::poll_cq(ibv_cq* cq, int count, ibv_wc* completions) {
  Queue& queue = *queues_.at(cq);
  int taken = 0;
  for (; taken < count && !queue.entries.empty(); ++taken) {
    const auto& [completion, slots] = queue.entries.front();
    completions[taken] = completion;
    const auto owner = pairs_.find(completion.qp_num);
    if (owner != pairs_.end()) owner->second->occupied -= std::min(owner->second->occupied, slots);
    queue.entries.pop_front();
  }
  return taken;
}

void EmulatedVerbs::complete(ibv_cq* cq, const ibv_wc& completion) {
  Queue& queue = *queues_.at(cq);
  if (queue.entries.size() >= static_cast<size_t>(cq->cqe)) overflowed_ = true;
  queue.entries.emplace_back(completion, completing_slots_);
  ++queue.completed;
  completing_slots_ = 0;
}

void EmulatedVerbs::purge(const Pair& pair) {
  for (ibv_cq* cq : {pair.qp.send_cq, pair.qp.recv_cq}) {
    std::erase_if(queues_.at(cq)->entries, [&](const auto& entry) { return entry.first.qp_num == pair.qp.qp_num; });
  }
}

bool EmulatedVerbs::lose(ibv_qp* qp) {
  Pair& self = pair(qp);
  if (self.wire.empty()) return false;
  self.wire.pop_front();
  return true;
}

bool EmulatedVerbs::deliver(ibv_qp* qp) {
  Pair& self = pair(qp);
  if (self.wire.empty()) return false;
  Packet packet = std::move(self.wire.front());
  self.wire.pop_front();
  if (self.dead || packet.source != self.attributes.dest_qp_num) return true;
  if (self.state != IBV_QPS_RTR && self.state != IBV_QPS_RTS) return true;
  if (packet.answer != kRequest) {
    if (self.state == IBV_QPS_RTS) answer_arrived(self, packet);
    if (self.state == IBV_QPS_RTS && self.unsent != self.next_psn) send_from(self, self.unsent);
  } else {
    request_arrived(self, packet);
  }
  return true;
}

void EmulatedVerbs::transmit(uint32_t to, const Packet& packet) {
  if (const auto peer = pairs_.find(to); peer != pairs_.end()) {
    peer->second->wire.push_back(packet);
  } else if (away_) {
    std::vector<char> bytes(sizeof(PacketHead));
    std::memcpy(bytes.data(), static_cast<const PacketHead*>(&packet), sizeof(PacketHead));
    bytes.insert(bytes.end(), packet.data.begin(), packet.data.end());
    away_(to, std::move(bytes));
  }
}

void EmulatedVerbs::arrived(uint32_t to, const std::vector<char>& bytes) {
  const auto target = pairs_.find(to);
  if (target == pairs_.end() || bytes.size() < sizeof(PacketHead)) return;
  Packet packet;
  std::memcpy(static_cast<PacketHead*>(&packet), bytes.data(), sizeof(PacketHead));
  packet.data.assign(bytes.begin() + sizeof(PacketHead), bytes.end());
  target->second->wire.push_back(std::move(packet));
}

bool EmulatedVerbs::quiet() const {
  return std::ranges::all_of(pairs_, [](const auto& each) { return each.second->wire.empty(); });
}

std::vector<ibv_qp*> EmulatedVerbs::addressed() const {
  std::vector<ibv_qp*> found;
  for (const auto& [number, pair] : pairs_) {
    if (!pair->wire.empty()) found.push_back(&pair->qp);
  }
  return found;
}

std::optional<uint32_t> EmulatedVerbs::next_read(ibv_qp* qp) const {
  const std::deque<Packet>& wire = pair(qp).wire;
  if (wire.empty() || wire.front().opcode != IBV_WR_RDMA_READ) return std::nullopt;
  return wire.front().key;
}

uint32_t EmulatedVerbs::packet_bytes(const Pair& self) const {
  return network_.has_value() ? network_->packet_bytes : 128U << self.attributes.path_mtu;
}

size_t EmulatedVerbs::window_of(const Pair& self) const {
  if (!network_.has_value() || pairs_.contains(self.attributes.dest_qp_num)) return SIZE_MAX;
  const auto competes = [&self](const auto& each) {
    const Pair& other = *each.second;
    return &other != &self && other.qp.context == self.qp.context && !other.outstanding.empty();
  };
  return network_->window_bytes / static_cast<size_t>(1 + std::ranges::count_if(pairs_, competes));
}

int EmulatedVerbs::timeout_ticks(const Pair& self) const {
  if (!network_.has_value()) return kTimeoutTicks;
  if (self.attributes.timeout == 0) return INT_MAX;
  // The first tick may come at once.
  return 2 + static_cast<int>((int64_t{4096} << self.attributes.timeout) / 1'000'000 / network_->tick_ms);
}

void EmulatedVerbs::kill(ibv_qp* qp) { pair(qp).dead = true; }
uint8_t EmulatedVerbs::sent_class(ibv_qp* qp) const { return pair(qp).sent_class; }

void EmulatedVerbs::tick() {
  for (auto& [number, pair] : pairs_) {
    if (pair->state != IBV_QPS_RTS || pair->outstanding.empty() || ++pair->waited < timeout_ticks(*pair)) continue;
    pair->waited = 0;
    if (pair->tries++ >= pair->attributes.retry_cnt) {
      fail(*pair, IBV_WC_RETRY_EXC_ERR);
    } else {
      send_from(*pair, pair->acknowledged);
    }
  }
}

}  // namespace theseus
