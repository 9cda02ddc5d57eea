#include "unit/leveller_shim/emulator/emu.h"

#include <algorithm>
#include <cerrno>
#include <climits>
#include <cstring>
#include <utility>

#include "unit/leveller_shim/emulator/emu_pair.h"

namespace theseus {

ibv_qp* EmulatedVerbs::create_qp(ibv_cq* send_cq, ibv_cq* recv_cq, uint32_t sends, uint32_t receives,
                                 bool all_signalled, ibv_srq* srq) {
  return create_qp(
      nullptr,
      {nullptr, send_cq, recv_cq, srq, {sends, receives, 0, 0, UINT32_MAX}, IBV_QPT_RC, all_signalled ? 1 : 0});
}

std::shared_ptr<emulated::Pair> EmulatedVerbs::new_pair(emulated::Device* /*device*/) {
  auto made = std::make_shared<Pair>();
  made->qp.qp_num = next_number_++;
  return made;
}

EmulatedVerbs::Pair& EmulatedVerbs::pair(ibv_qp* qp) const { return static_cast<Pair&>(*pairs_.at(qp->qp_num)); }

int EmulatedVerbs::prepare(emulated::Pair& pair, ibv_qp_state to, const ibv_qp_attr& attributes, int mask) {
  auto& self = static_cast<Pair&>(pair);
  if ((mask & IBV_QP_AV) != 0 && resolve(attributes.ah_attr) != 0) return ETIMEDOUT;
  if ((mask & IBV_QP_RQ_PSN) != 0) self.expected_psn = attributes.rq_psn & kPsnMask;
  if ((mask & IBV_QP_SQ_PSN) != 0) self.next_psn = self.unsent = self.acknowledged = attributes.sq_psn & kPsnMask;
  if (to != IBV_QPS_RESET) return 0;
  self.partial.clear();
  self.inside = self.complained = false;
  self.next_psn = self.unsent = self.acknowledged = self.expected_psn = 0;
  self.waited = self.tries = self.not_ready = 0;
  return 0;
}

int EmulatedVerbs::resolve(const ibv_ah_attr& /*address*/) {
  if (unanswered_resolutions == 0) return 0;
  --unanswered_resolutions;
  return ETIMEDOUT;
}

int EmulatedVerbs::query_qp(ibv_qp* qp, ibv_qp_attr* attributes, int mask) {
  const int error = Core::query_qp(qp, attributes, mask);
  attributes->rq_psn = pair(qp).expected_psn;
  attributes->sq_psn = pair(qp).next_psn;
  return error;
}

void EmulatedVerbs::carry(emulated::Pair& pair, const ibv_send_wr& request) {
  auto& self = static_cast<Pair&>(pair);
  const int access = request.opcode == IBV_WR_RDMA_READ ? IBV_ACCESS_LOCAL_WRITE : 0;
  const auto is_allowed = [&](const ibv_sge& piece) { return allows(self, piece, access); };
  if (checks_keys_ && self.state == IBV_QPS_RTS && (request.send_flags & IBV_SEND_INLINE) == 0 &&
      !std::all_of(request.sg_list, request.sg_list + request.num_sge, is_allowed)) {
    std::ranges::rotate(self.unfinished, self.unfinished.end() - 1);  // so that this request gets the error
    return fail(self, IBV_WC_LOC_PROT_ERR);
  }
  Message& message = self.outstanding.emplace_back(Message::of(request));
  message.first = self.next_psn;
  message.packets = std::max<uint32_t>(1, (message.length + packet_bytes(self) - 1) / packet_bytes(self));
  self.next_psn = (self.next_psn + message.packets) & kPsnMask;
  if (self.state != IBV_QPS_RTS) return;
  if (self.outstanding.size() == 1) self.waited = 0;
  send_from(self, self.unsent);
}

void EmulatedVerbs::drop_requests(emulated::Pair& pair) { static_cast<Pair&>(pair).outstanding.clear(); }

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
  if (packet.source != self.attributes.dest_qp_num) return true;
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
    static_cast<Pair&>(*peer->second).wire.push_back(packet);
  } else {
    std::vector<char> bytes(sizeof(PacketHead) + packet.data.size());
    std::memcpy(bytes.data(), static_cast<const PacketHead*>(&packet), sizeof(PacketHead));
    std::ranges::copy(packet.data, bytes.begin() + sizeof(PacketHead));
    send_away(to, std::move(bytes));
  }
}

void EmulatedVerbs::arrived(uint32_t to, const std::vector<char>& bytes) {
  const auto target = pairs_.find(to);
  if (target == pairs_.end() || bytes.size() < sizeof(PacketHead)) return;
  Packet packet;
  std::memcpy(static_cast<PacketHead*>(&packet), bytes.data(), sizeof(PacketHead));
  packet.data.assign(bytes.begin() + sizeof(PacketHead), bytes.end());
  static_cast<Pair&>(*target->second).wire.push_back(std::move(packet));
}

std::vector<ibv_qp*> EmulatedVerbs::addressed() const {
  std::vector<ibv_qp*> found;
  for (const auto& [number, pair] : pairs_) {
    if (!static_cast<Pair&>(*pair).wire.empty()) found.push_back(&pair->qp);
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
    const emulated::Pair& other = *each.second;
    return &other != &self && other.qp.context == self.qp.context && !other.unfinished.empty();
  };
  return network_->window_bytes / static_cast<size_t>(1 + std::ranges::count_if(pairs_, competes));
}

int EmulatedVerbs::timeout_ticks(const Pair& self) const {
  if (!network_.has_value()) return kTimeoutTicks;
  if (self.attributes.timeout == 0) return INT_MAX;
  // The first tick may come at once.
  return 2 + static_cast<int>((int64_t{4096} << self.attributes.timeout) / 1'000'000 / network_->tick_ms);
}

uint8_t EmulatedVerbs::sent_class(ibv_qp* qp) const { return pair(qp).sent_class; }

void EmulatedVerbs::tick() {
  for (const auto& [number, each] : pairs_) {
    auto* const pair = static_cast<Pair*>(each.get());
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
