#include "unit/rdma_paths/fabric.h"

#include <algorithm>
#include <cstring>

namespace theseus::simulated {
namespace {

constexpr uint32_t kOnePacketBytes = 1024;  // these slip between the packets of other pairs
constexpr uint64_t kRnrNs = 640'000;
constexpr uint64_t kLateNs = 400'000'000;
constexpr uint64_t kLagNs = 3'000'000;

char* bytes_at(uint64_t address) { return reinterpret_cast<char*>(address); }  // NOLINT(performance-no-int-to-ptr)

bool is_loopback(const Pair& pair) { return &pair.nic() == &pair.peer->nic(); }
Link& link_of(const Pair& pair) { return is_loopback(pair) ? pair.nic().loopback : pair.nic().wire; }
bool has_work(const Pair& pair) { return pair.state == abi::kReadyToSend && pair.transmitted < pair.posted(); }
const WorkRequest& next_request(const Pair& pair) { return pair.requests[pair.transmitted - pair.acknowledged]; }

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
  for (int index = 0; index < 2 * kMostNics; ++index) {
    Nic& made = nics[index];
    made.host = index / kMostNics;
    made.rail = index % kMostNics;
    ("nic" + std::to_string(made.host) + "_" + std::to_string(made.rail)).copy(made.listed.name, 8);
    made.device = &made.listed;
    made.event_fd = kernel.open();
    made.channel = {&made, kernel.open()};
  }
}

void Fabric::raise(int fd) {
  kernel.at(fd).unread.assign(1, '!');
  kernel.is_woken = true;
}

void Fabric::mend() {
  for (Nic& each : nics) {
    if (each.down > 0) raise(each.event_fd);
    static_cast<NicFaults&>(each) = {};
  }
}

void Fabric::start_anew() {
  events_ = {};
  pairs.clear();
  queues.clear();
  keys.clear();
  domains.resize(nics.size());  // those of the ports stay
  for (Nic& each : nics) {
    each.wire = each.loopback = {};
    each.sent_bytes = 0;
  }
  began_ = kernel.now();
  digest = order_ = 0;
}

void Fabric::schedule(uint64_t delay_ns, Kind kind, Pair& pair, uint64_t value) {
  events_.push({kernel.now() + delay_ns, ++order_, kind, &pair, value});
}

void Fabric::run_next() {
  const Event event = events_.top();
  events_.pop();
  Pair& pair = *event.pair;
  digest = digest * 31 + (event.at - began_) + pair.number;
  switch (event.kind) {
    case Kind::Transmitted:
      pair.awaits_link = false;
      if (has_work(pair)) transmit(pair);
      send_next(pair);
      return serve(link_of(pair));
    case Kind::Arrived: arrive(pair, pair.packets.front()); return pair.packets.pop_front();
    case Kind::Acknowledged: return acknowledge(pair, event.value);
    case Kind::Refused: return fail(pair, kAccessError);
    case Kind::TimedOut: return repeat(pair, /*timed_out=*/true);
    case Kind::RnrOver: return repeat(pair, /*timed_out=*/false);
    case Kind::Visible: return notify(*pair.queue);
  }
}

// Local keys are even, and remote ones odd.
bool Fabric::allows(const Pair& pair, uint32_t key, uint64_t address, uint32_t bytes, int access) const {
  if (bytes == 0) return true;
  if (key < 2 || key / 2 > keys.size() || (key % 2 == 1) != (access >= abi::kRemoteWrite)) return false;
  const Key& found = keys[key / 2 - 1];
  const auto begin = reinterpret_cast<uintptr_t>(found.address);
  return found.alive && reinterpret_cast<Domain*>(found.domain) == pair.domain && (found.access & access) == access &&
         address >= begin && address + bytes <= begin + found.length;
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
  const bool reads = request.opcode == abi::kRead;
  if (!require(allows(pair, key, address, bytes, reads ? abi::kLocalWrite : 0), "a local key does not fit"))
    return fail(pair, kProtectionError);
  pair.packets.push_back(
      {pair.transmitted++, pair.round, request, reads || bytes == 0 ? Cargo() : dma->read(pair.nic(), request)});
  const bool is_late = pair.nic().late > 0 && !is_loopback(pair);
  pair.last_arrival = std::max(pair.last_arrival, kernel.now() + (is_late ? kLateNs : latency_ns));
  schedule(pair.last_arrival - kernel.now(), Kind::Arrived, pair);
}

void Fabric::arrive(Pair& pair, const Pair::Packet& packet) {
  Pair& peer = *pair.peer;
  const bool listens = peer.state == abi::kReadyToReceive || peer.state == abi::kReadyToSend;
  if (!listens || !reaches(pair.nic(), peer.nic()) || packet.sequence > peer.received)
    return repeat_later(pair, packet, Kind::TimedOut);
  require(peer.peer == &pair && peer.receive_psn == pair.send_psn, "two queue pairs are not connected to each other");
  require(peer.ece_options == pair.ece_options, "the ends of a queue pair have different ECE options");
  if (packet.sequence == peer.received && !execute(pair, packet)) return;
  if (!reaches(peer.nic(), pair.nic())) return repeat_later(pair, packet, Kind::TimedOut);
  // Nobody can see an earlier acknowledgement than that of the next request.
  if (packet.request.signalled || pair.packets.size() == 1)
    schedule(latency_ns, Kind::Acknowledged, pair, packet.sequence + 1);
}

bool Fabric::execute(Pair& pair, const Pair::Packet& packet) {
  Pair& peer = *pair.peer;
  const WorkRequest& request = packet.request;
  const int access = request.opcode == abi::kRead ? abi::kRemoteRead : abi::kRemoteWrite;
  if ((peer.access & access) == 0 || !allows(peer, request.remote_key, request.remote, request.local.length, access)) {
    report("a remote key does not fit");
    schedule(latency_ns, Kind::Refused, pair);
    return false;
  }
  const bool notifies = request.opcode == abi::kWriteWithImmediate;
  if (notifies && peer.receives == 0) {
    repeat_later(pair, packet, reaches(peer.nic(), pair.nic()) ? Kind::RnrOver : Kind::TimedOut);
    return false;
  }
  ++peer.received;
  if (request.opcode == abi::kRead) {
    ++peer.nic().drains;
    dma->fetch(request);
  } else if (request.local.length > 0) {
    dma->write(peer.nic(), request, packet.cargo);
    if (!is_loopback(pair)) pair.nic().sent_bytes += request.local.length;
  }
  if (!notifies) return true;
  --peer.receives;
  complete(peer, peer.receive_id, 0, 0, request.immediate);
  return true;
}

void Fabric::repeat_later(Pair& pair, const Pair::Packet& packet, Kind why) {
  if (pair.state != abi::kReadyToSend || packet.round != pair.round || std::exchange(pair.will_repeat, true)) return;
  schedule(why == Kind::RnrOver ? kRnrNs : pair.timeout_ns, why, pair);
}

void Fabric::repeat(Pair& pair, bool timed_out) {
  pair.will_repeat = false;
  if (pair.requests.empty()) return;
  if (timed_out && ++pair.timeouts > pair.retries) return fail(pair, kRetriesExceeded);
  ++pair.round;
  pair.transmitted = pair.acknowledged;
  send_next(pair);
}

void Fabric::acknowledge(Pair& pair, uint64_t count) {
  if (pair.state != abi::kReadyToSend) return;
  for (; pair.acknowledged < count; pair.requests.pop_front()) {
    ++pair.acknowledged;
    pair.timeouts = 0;
    if (pair.requests.front().signalled) complete(pair, pair.requests.front().id, 0, pair.acknowledged);
  }
  pair.transmitted = std::max(pair.transmitted, count);
}

void Fabric::fail(Pair& pair, int status) {
  if (pair.state == Pair::kDestroyed) return;
  pair.state = Pair::kFailed;
  for (; !pair.requests.empty(); pair.requests.pop_front())
    complete(pair, pair.requests.front().id, std::exchange(status, kFlushed), ++pair.acknowledged);
  for (; pair.receives > 0; --pair.receives) complete(pair, pair.receive_id, kFlushed, 0);
}

void Fabric::complete(Pair& pair, uint64_t id, int status, uint64_t frees, uint32_t immediate) {
  Queue& queue = *pair.queue;
  require(queue.entries.size() < queue.capacity, "a completion queue overflows");
  const uint64_t lag = frees == 0 && pair.nic().lags > 0 ? kLagNs : 0;
  queue.entries.push_back({{id, status, 0, 0, 0, immediate, {}}, &pair, frees, kernel.now() + lag});
  lag == 0 ? notify(queue) : schedule(lag, Kind::Visible, pair);
}

void Fabric::notify(Queue& queue) {
  if (!std::exchange(queue.armed, false)) return;
  auto& owner = static_cast<Nic&>(*queue.context);
  owner.notified.push_back(&queue);
  raise(owner.channel.fd);
}

}  // namespace theseus::simulated
