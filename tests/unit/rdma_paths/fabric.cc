#include "unit/rdma_paths/fabric.h"

#include <endian.h>

#include <algorithm>
#include <cstring>
#include <utility>

namespace theseus::simulated {
namespace {

constexpr uint32_t kOnePacketBytes = 1024;  // these slip between the packets of other pairs
constexpr uint64_t kRnrNs = 640'000;
constexpr uint64_t kLateNs = 400'000'000;
constexpr uint64_t kLagNs = 3'000'000;

char* bytes_at(uint64_t address) { return reinterpret_cast<char*>(address); }  // NOLINT(performance-no-int-to-ptr)

bool is_loopback(const Pair& pair) { return &pair.nic() == &pair.peer->nic(); }
Link& link_of(const Pair& pair) { return is_loopback(pair) ? pair.nic().loopback : pair.nic().wire; }
bool has_work(const Pair& pair) { return pair.state == IBV_QPS_RTS && pair.transmitted < pair.posted(); }
const WorkRequest& next_request(const Pair& pair) { return pair.requests[pair.transmitted - pair.finished]; }

bool reaches(const Nic& from, const Nic& to) {
  return &from == &to ? from.no_loopback == 0 : from.mute + from.down + to.deaf + to.down == 0;
}

}  // namespace

Cargo Dma::read(const Nic& /*nic*/, const WorkRequest& request) {
  return {std::string(bytes_at(request.local.address), request.local.length)};
}

void Dma::write(const Nic& /*nic*/, const WorkRequest& request, const Cargo& cargo) {
  cargo.bytes.copy(bytes_at(request.remote), cargo.bytes.size());
}

void Dma::fetch(const WorkRequest& request) {
  std::memcpy(bytes_at(request.local.address), bytes_at(request.remote), request.local.length);
}

Fabric& Fabric::get() {
  static auto* const fabric = new Fabric;
  return *fabric;
}

Fabric::Fabric() {
  kernel.hardware = this;
  purges_completions = true;
  for (int index = 0; index < 2 * kMostNics; ++index) {
    Nic& made = nics[index];
    made.host = index / kMostNics;
    made.rail = index % kMostNics;
    ("nic" + std::to_string(made.host) + "_" + std::to_string(made.rail)).copy(made.name, 8);
    made.gid.global = {0, htobe64(0xffff'0a09'0000 | made.rail << 8 | made.host)};  // 10.9.<rail>.<host>
    made.event_fd = kernel.open();
    made.channel_fd = kernel.open();
    devices.push_back(&made);
  }
}

int Fabric::open_counter(emulated::Device& device, bool of_channel) {
  const auto& own = static_cast<Nic&>(device);
  return of_channel ? own.channel_fd : own.event_fd;
}

void Fabric::raise(int fd) {
  kernel.at(fd).unread += '!';
  kernel.is_woken = true;
}

bool Fabric::count_down(int fd) {
  std::string& events = kernel.at(fd).unread;
  if (events.empty()) return false;
  events.pop_back();
  return true;
}

void Fabric::mend() {
  for (Nic& each : nics) {
    if (each.down > 0) raise(each.event_fd);
    static_cast<NicFaults&>(each) = {};
  }
}

size_t Fabric::registered_bytes() const {
  size_t bytes = 0;
  for (const auto& [key, region] : regions_) bytes += region.length;
  return bytes;
}

void Fabric::start_anew() {
  events_ = {};
  pairs.clear();
  last_key_ = 0;
  for (Nic& each : nics) {
    each.wire = each.loopback = {};
    each.sent_bytes = 0;
  }
  began_ = kernel.now();
  digest = order_ = 0;
}

std::shared_ptr<emulated::Pair> Fabric::new_pair(emulated::Device* device) {
  errno = EIO;
  if (static_cast<Nic*>(device)->refuses > 0) return nullptr;
  const auto made = std::make_shared<Pair>();
  made->qp.qp_num = static_cast<uint32_t>(pairs.size());
  return pairs.emplace_back(made);
}

int Fabric::prepare(emulated::Pair& base, ibv_qp_state to, const ibv_qp_attr& attributes, int /*mask*/) {
  auto& pair = static_cast<Pair&>(base);
  if (!require(to == pair.state + 1, "a queue pair does not go to its next state")) return EINVAL;
  if (to != IBV_QPS_RTR) return 0;
  pair.peer = pairs.at(attributes.dest_qp_num).get();
  require(pair.peer->nic().has_address(attributes.ah_attr), "a queue pair is connected to the wrong NIC");
  return pair.nic().down + pair.peer->nic().down > 0 ? ETIMEDOUT : 0;  // its address is not resolved
}

int Fabric::post_send(ibv_qp* qp, ibv_send_wr* request, ibv_send_wr** bad) {
  auto& pair = static_cast<Pair&>(pair_of(qp));
  if (pair.state >= IBV_QPS_RTS && pair.nic().refuses > 0) return EIO;
  const int error = Core::post_send(qp, request, bad);
  send_next(pair);
  return error;
}

void Fabric::carry(emulated::Pair& pair, const ibv_send_wr& request) {
  const ibv_sge local = request.num_sge == 0 ? ibv_sge{} : *request.sg_list;
  static_cast<Pair&>(pair).requests.push_back({{local.addr, local.length, local.lkey},
                                               request.wr.rdma.remote_addr,
                                               request.wr.rdma.rkey,
                                               request.imm_data,
                                               request.opcode,
                                               pair.unfinished.back().signalled});
}

void Fabric::completed(emulated::Pair& pair, emulated::Queue& queue) {
  auto& own = static_cast<Pair&>(pair);
  emulated::Queue::Entry& entry = queue.entries.back();
  if (entry.frees > 0 || own.nic().lags == 0) return notify(queue);
  entry.visible_at = kernel.now() + kLagNs;
  schedule(kLagNs, Kind::Visible, own);
}

bool Fabric::is_visible(const emulated::Queue& queue, const emulated::Queue::Entry& entry) const {
  return !static_cast<Nic&>(emulated::device_of(queue.cq.context)).hides_completions &&
         entry.visible_at <= kernel.now();
}

void Fabric::deregistered(const emulated::Region& region) {
  dma->deregistered(reinterpret_cast<uintptr_t>(region.addr), region.length);
}

// The firmware's answer follows the writes.
void Fabric::destroyed(emulated::Pair& pair) { ++static_cast<Pair&>(pair).nic().drains; }

void Fabric::schedule(uint64_t delay_ns, Kind kind, Pair& pair, uint64_t value) {
  events_.push({kernel.now() + delay_ns, ++order_, kind, &pair, value});
}

void Fabric::run_next() {
  const Event event = events_.top();
  events_.pop();
  Pair& pair = *event.pair;
  digest = digest * 31 + (event.at - began_) + pair.qp.qp_num;
  switch (event.kind) {
    case Kind::Transmitted:
      pair.awaits_link = false;
      if (has_work(pair)) transmit(pair);
      send_next(pair);
      return serve(link_of(pair));
    case Kind::Arrived: arrive(pair, pair.packets.front()); return pair.packets.pop_front();
    case Kind::Acknowledged: return acknowledge(pair, event.value);
    case Kind::Refused: return fail(pair, IBV_WC_REM_ACCESS_ERR);
    case Kind::TimedOut: return repeat(pair, /*timed_out=*/true);
    case Kind::RnrOver: return repeat(pair, /*timed_out=*/false);
    case Kind::Visible: return notify(*pair.receive_queue);
  }
}

void Fabric::send_next(Pair& pair) {
  if (pair.awaits_link) return;
  while (has_work(pair) && next_request(pair).local.length <= kOnePacketBytes) transmit(pair);
  if (!has_work(pair)) return;
  Link& link = link_of(pair);
  pair.awaits_link = true;
  pair.virtual_finish = link.virtual_time + next_request(pair).local.length;
  link.waiting.push_back(&pair);
  if (!link.busy) serve(link);
}

void Fabric::serve(Link& link) {
  link.busy = !link.waiting.empty();
  if (!link.busy) return;
  const auto first = std::ranges::min_element(link.waiting, {}, &Pair::virtual_finish);
  Pair& pair = **first;
  link.waiting.erase(first);
  link.virtual_time = pair.virtual_finish;
  const Nic& own = pair.nic();
  const double speed = is_loopback(pair) ? own.loopback_speed : std::min(own.speed, pair.peer->nic().speed);
  const uint32_t bytes = has_work(pair) ? next_request(pair).local.length : 0;
  schedule(static_cast<uint64_t>(bytes / (speed * kBytesPerNs)), Kind::Transmitted, pair);
}

void Fabric::transmit(Pair& pair) {
  const WorkRequest& request = next_request(pair);
  const auto [address, bytes, key] = request.local;
  const bool reads = request.opcode == IBV_WR_RDMA_READ;
  if (!require(bytes == 0 || allows(pair, {address, bytes, key}, reads ? IBV_ACCESS_LOCAL_WRITE : 0),
               "a local key does not fit"))
    return fail(pair, IBV_WC_LOC_PROT_ERR);
  pair.packets.push_back(
      {pair.transmitted++, pair.round, request, reads || bytes == 0 ? Cargo() : dma->read(pair.nic(), request)});
  const bool is_late = pair.nic().late > 0 && !is_loopback(pair);
  pair.last_arrival = std::max(pair.last_arrival, kernel.now() + (is_late ? kLateNs : latency_ns));
  schedule(pair.last_arrival - kernel.now(), Kind::Arrived, pair);
}

void Fabric::arrive(Pair& pair, const Pair::Packet& packet) {
  Pair& peer = *pair.peer;
  const bool listens = peer.state == IBV_QPS_RTR || peer.state == IBV_QPS_RTS;
  if (!listens || !reaches(pair.nic(), peer.nic()) || packet.sequence > peer.received)
    return repeat_later(pair, packet, Kind::TimedOut);
  require(peer.peer == &pair && peer.attributes.rq_psn == pair.attributes.sq_psn,
          "two queue pairs are not connected to each other");
  require(peer.agreed_ece.value_or(0) == pair.agreed_ece.value_or(0),
          "the ends of a queue pair have different ECE options");
  if (packet.sequence == peer.received && !execute(pair, packet)) return;
  if (!reaches(peer.nic(), pair.nic())) return repeat_later(pair, packet, Kind::TimedOut);
  // Nobody can see an earlier acknowledgement than that of the next request.
  if (packet.request.signalled || pair.packets.size() == 1)
    schedule(latency_ns, Kind::Acknowledged, pair, packet.sequence + 1);
}

bool Fabric::execute(Pair& pair, const Pair::Packet& packet) {
  Pair& peer = *pair.peer;
  const WorkRequest& request = packet.request;
  const int access = request.opcode == IBV_WR_RDMA_READ ? IBV_ACCESS_REMOTE_READ : IBV_ACCESS_REMOTE_WRITE;
  const ibv_sge memory{request.remote, request.local.length, request.remote_key};
  if ((peer.attributes.qp_access_flags & access) == 0 || (memory.length > 0 && !allows(peer, memory, access))) {
    report("a remote key does not fit");
    schedule(latency_ns, Kind::Refused, pair);
    return false;
  }
  const bool notifies = request.opcode == IBV_WR_RDMA_WRITE_WITH_IMM;
  if (notifies && peer.receives().empty()) {
    repeat_later(pair, packet, reaches(peer.nic(), pair.nic()) ? Kind::RnrOver : Kind::TimedOut);
    return false;
  }
  ++peer.received;
  if (request.opcode == IBV_WR_RDMA_READ) {
    ++peer.nic().drains;
    dma->fetch(request);
  } else if (request.local.length > 0) {
    dma->write(peer.nic(), request, packet.cargo);
    if (!is_loopback(pair)) pair.nic().sent_bytes += request.local.length;
  }
  if (!notifies) return true;
  ibv_wc completion{};
  completion.opcode = IBV_WC_RECV_RDMA_WITH_IMM;
  completion.byte_len = request.local.length;
  completion.imm_data = request.immediate;
  completion.wc_flags = IBV_WC_WITH_IMM;
  finish_receive(peer, completion);
  return true;
}

void Fabric::repeat_later(Pair& pair, const Pair::Packet& packet, Kind why) {
  if (pair.state != IBV_QPS_RTS || packet.round != pair.round || std::exchange(pair.will_repeat, true)) return;
  schedule(why == Kind::RnrOver ? kRnrNs : uint64_t{4096} << pair.attributes.timeout, why, pair);
}

void Fabric::repeat(Pair& pair, bool timed_out) {
  pair.will_repeat = false;
  if (pair.requests.empty()) return;
  if (timed_out && ++pair.timeouts > pair.attributes.retry_cnt) return fail(pair, IBV_WC_RETRY_EXC_ERR);
  ++pair.round;
  pair.transmitted = pair.finished;
  send_next(pair);
}

void Fabric::acknowledge(Pair& pair, uint64_t count) {
  if (pair.state != IBV_QPS_RTS) return;
  for (; pair.finished < count; pair.requests.pop_front()) {
    pair.timeouts = 0;
    finish_request(pair);
  }
  pair.transmitted = std::max(pair.transmitted, count);
}

}  // namespace theseus::simulated

theseus::emulated::Core& theseus::emulated::core_of_process() { return simulated::Fabric::get(); }
