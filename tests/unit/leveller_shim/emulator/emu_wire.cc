// The emulator's two protocol machines: the requester (go-back-N) and the responder of a reliable connection.
#include <algorithm>
#include <atomic>
#include <utility>

#include "unit/leveller_shim/emulator/emu_pair.h"

namespace theseus {
namespace {

constexpr int kTriesOfNotReady = 7;  // rnr_retry = 7: for ever

// A GPU that sees the flag at the end of a line of LL or LL128 takes the whole line for written, as it is by a NIC.
// One memcpy may store its first bytes last.
void write_in_order(char* to, const std::vector<char>& data) {
  constexpr size_t kWord = 8;
  size_t done = 0;
  for (; done + kWord <= data.size(); done += kWord) {
    std::memcpy(to + done, data.data() + done, kWord);
    std::atomic_signal_fence(std::memory_order_seq_cst);  // x86-64, where NCCL's kernels run, keeps stores in order
  }
  std::memcpy(to + done, data.data() + done, data.size() - done);
}

bool takes_receive(ibv_wr_opcode opcode) {
  return opcode == IBV_WR_SEND || opcode == IBV_WR_SEND_WITH_IMM || opcode == IBV_WR_RDMA_WRITE_WITH_IMM;
}
bool is_send(ibv_wr_opcode opcode) { return opcode == IBV_WR_SEND || opcode == IBV_WR_SEND_WITH_IMM; }
bool has_immediate(ibv_wr_opcode opcode) {
  return opcode == IBV_WR_SEND_WITH_IMM || opcode == IBV_WR_RDMA_WRITE_WITH_IMM;
}
bool permits(unsigned access, ibv_wr_opcode opcode) {
  if (is_send(opcode)) return true;
  return (access & (opcode == IBV_WR_RDMA_READ ? IBV_ACCESS_REMOTE_READ : IBV_ACCESS_REMOTE_WRITE)) != 0;
}

}  // namespace

// Sends every packet from `psn` on of what is outstanding, as far as the window allows.
void EmulatedVerbs::send_from(Pair& self, uint32_t psn) {
  self.sent_class = self.attributes.ah_attr.grh.traffic_class;
  const uint32_t peer = self.attributes.dest_qp_num;
  const size_t mtu = packet_bytes(self), window = window_of(self);
  size_t in_flight = 0;
  self.unsent = self.next_psn;
  for (const Message& message : self.outstanding) {
    Packet packet{
        {.source = self.qp.qp_num, .opcode = message.opcode, .length = message.length, .immediate = message.immediate}};
    packet.key = message.key;
    if (message.opcode == IBV_WR_RDMA_READ) {
      packet.psn = message.first;
      packet.packets = message.packets;
      packet.address = message.address;
      if (!message.answered && psn_distance(message.first + message.packets, psn) > 0) {
        transmit(peer, packet);
      }
      continue;
    }
    for (uint32_t i = 0; i < message.packets; ++i) {
      packet.psn = (message.first + i) & kPsnMask;
      const size_t from = i * mtu, to = std::min<size_t>(message.length, from + mtu);
      const bool has_room = in_flight < window;
      if (psn_distance(packet.psn, self.acknowledged) >= 0) in_flight += to - from;
      if (psn_distance(packet.psn, psn) < 0) continue;
      if (!has_room) {
        self.unsent = packet.psn;
        return;
      }
      packet.first = i == 0;
      packet.last = i + 1 == message.packets;
      packet.address = message.address + from;
      packet.data.assign(message.data.begin() + from, message.data.begin() + to);
      transmit(peer, packet);
    }
  }
}

void EmulatedVerbs::answer(Pair& self, const Packet& packet, int kind, uint32_t psn) {
  transmit(packet.source, {{.source = self.qp.qp_num, .answer = kind, .psn = psn & kPsnMask}});
  self.sent_class = self.attributes.ah_attr.grh.traffic_class;
}

void EmulatedVerbs::request_arrived(Pair& self, Packet& packet) {
  const int32_t ahead = psn_distance(packet.psn, self.expected_psn);
  if (ahead > 0) {  // sent once, until the expected packet comes
    if (!std::exchange(self.complained, true)) answer(self, packet, kNakSequence, self.expected_psn);
    return;
  }
  if (ahead < 0 && packet.opcode != IBV_WR_RDMA_READ) return answer(self, packet, kAck, self.expected_psn - 1);
  if (ahead == 0 &&
      packet.first == self.inside) {  // the first packet of a message inside another, or the other way round
    return answer(self, packet, kNakInvalid, packet.psn);
  }
  if (!permits(self.attributes.qp_access_flags, packet.opcode)) return answer(self, packet, kNakInvalid, packet.psn);
  const bool reads = packet.opcode == IBV_WR_RDMA_READ;
  const ibv_sge memory{packet.address, reads ? packet.length : static_cast<uint32_t>(packet.data.size()), packet.key};
  if (checks_keys_ && !is_send(packet.opcode) && memory.length > 0 &&
      !allows(self, memory, reads ? IBV_ACCESS_REMOTE_READ : IBV_ACCESS_REMOTE_WRITE)) {
    return answer(self, packet, kNakAccess, packet.psn);
  }
  self.complained = false;
  const bool needs_receive = is_send(packet.opcode) ? packet.first : packet.last && takes_receive(packet.opcode);
  if (ahead == 0 && needs_receive && self.receives().empty()) {
    self.complained = true;
    return answer(self, packet, kNakNotReady, packet.psn);
  }
  execute(self, packet);
}

void EmulatedVerbs::execute(Pair& self, Packet& packet) {
  if (packet.opcode == IBV_WR_RDMA_READ) {
    if (packet.psn == self.expected_psn) self.expected_psn = (self.expected_psn + packet.packets) & kPsnMask;
    const auto* const start = reinterpret_cast<const char*>(packet.address);
    Packet response{{.source = self.qp.qp_num, .answer = kReadResponse, .psn = packet.psn}};
    response.data.assign(start, start + packet.length);
    response.packets = packet.packets;
    return transmit(packet.source, response);
  }
  self.expected_psn = (self.expected_psn + 1) & kPsnMask;
  self.inside = !packet.last;
  if (is_send(packet.opcode)) {
    self.partial.insert(self.partial.end(), packet.data.begin(), packet.data.end());
  } else if (!packet.data.empty()) {
    auto* const to = reinterpret_cast<char*>(packet.address);
    if (!takes_write(self.qp, packet.key, to, packet.data)) write_in_order(to, packet.data);
  }
  answer(self, packet, kAck, packet.psn);
  if (!packet.last || !takes_receive(packet.opcode)) return;
  ibv_wc completion{};
  completion.byte_len = packet.length;
  completion.opcode = is_send(packet.opcode) ? IBV_WC_RECV : IBV_WC_RECV_RDMA_WITH_IMM;
  if (has_immediate(packet.opcode)) {
    completion.imm_data = packet.immediate;
    completion.wc_flags = IBV_WC_WITH_IMM;
  }
  if (is_send(packet.opcode) && !scatter(std::exchange(self.partial, {}), self.receives().front().pieces)) {
    completion.status = IBV_WC_LOC_LEN_ERR;
  }
  finish_receive(self, completion);
}

void EmulatedVerbs::answer_arrived(Pair& self, const Packet& packet) {
  if (psn_distance(packet.psn, self.next_psn) >= 0) return;  // of nothing sent by this incarnation
  switch (packet.answer) {
    case kAck: return acknowledge(self, packet.psn);
    case kNakInvalid: return fail(self, IBV_WC_REM_INV_REQ_ERR);
    case kNakAccess: return fail(self, IBV_WC_REM_ACCESS_ERR);
    case kNakSequence:
      if (psn_distance(packet.psn, self.acknowledged) < 0) return;
      acknowledge(self, packet.psn - 1);
      if (self.tries++ >= self.attributes.retry_cnt) return fail(self, IBV_WC_RETRY_EXC_ERR);
      return send_from(self, self.acknowledged);  // or from a READ before it whose response was lost
    case kNakNotReady:
      acknowledge(self, packet.psn - 1);
      if (self.attributes.rnr_retry != kTriesOfNotReady && self.not_ready++ >= self.attributes.rnr_retry) {
        return fail(self, IBV_WC_RNR_RETRY_EXC_ERR);
      }
      self.tries = 0;
      // It is tried again by the timer, sooner than a loss.
      self.waited = network_.has_value() ? timeout_ticks(self) - 1 : kTimeoutTicks / 2;
      return;
    case kReadResponse:
      for (Message& message : self.outstanding) {
        if (message.opcode != IBV_WR_RDMA_READ || message.answered) continue;
        if (message.first != packet.psn) return;  // an earlier response was lost: both are asked for again
        scatter(packet.data, message.pieces);
        message.answered = true;
        return acknowledge(self, packet.psn + packet.packets - 1);
      }
      return;
    default: return;
  }
}

void EmulatedVerbs::acknowledge(Pair& self, uint32_t psn) {
  psn &= kPsnMask;
  if (psn_distance(psn, self.acknowledged) < 0) return;
  if (psn_distance(psn + 1, self.acknowledged) > 0) self.waited = self.tries = self.not_ready = 0;
  while (!self.outstanding.empty()) {
    Message& message = self.outstanding.front();
    const uint32_t last = (message.first + message.packets - 1) & kPsnMask;
    // An acknowledgement beyond a READ without its data means that the response was lost: the READ is tried again.
    const bool missing = message.opcode == IBV_WR_RDMA_READ && !message.answered;
    if (missing || psn_distance(last, psn) > 0) {
      if (!missing && psn_distance(psn + 1, self.acknowledged) > 0) self.acknowledged = (psn + 1) & kPsnMask;
      return;
    }
    self.acknowledged = (last + 1) & kPsnMask;
    finish_request(self);
    self.outstanding.pop_front();
  }
}

}  // namespace theseus
