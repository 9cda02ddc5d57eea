#include "transport/multirail/failover_receiver.h"

#include <algorithm>

#include "base/env.h"

namespace theseus {
namespace {

constexpr uint64_t kReadSparesNs = 1'000'000;  // unless a wait has reported data
constexpr uint64_t kReadSparesPerPeerNs = 50'000;
constexpr uint64_t kReceiptEvery = 4;  // messages
// A sender runs one window ahead on each port of a plan.
constexpr size_t kMaxUnclaimedMessages = 4096;
// More wait in the backend until these have been read.
constexpr size_t kMaxSparesPerRail = 8;

}  // namespace

void FailoverReceiver::add_peer(int rank, const PeerRails& rails) {
  const auto [peer, fresh] = peers_.try_emplace(rank);
  if (!fresh) return;
  peer->second.rails = rails.pairs;
  accept_spares(rank, peer->second);  // progress() has ignored those that came before
}

void FailoverReceiver::add(RailRecvPort* port) {
  Peer& peer = peers_.at(port->peer());
  if (peer.ports.empty()) {
    peer.expect_until_ns = context_.now() + static_cast<uint64_t>(settings::heartbeat_timeout() * 1e9);
  }
  peer.ports.push_back(port);
  peer.unclaimed[port] = 0;
  if (context_.paced()) peer.reports[port];
  update_other_rails(peer);
}

void FailoverReceiver::claim(RailRecvPort* port) {
  const auto peer = peers_.find(port->peer());
  if (peer == peers_.end()) return;
  if (const auto node = peer->second.unclaimed.extract(port)) peer->second.unclaimed_messages -= node.mapped();
}

Status FailoverReceiver::progress(uint64_t now) {
  if (now < read_at_ns_ || peers_.empty()) return {};
  read_at_ns_ = now + std::max(kReadSparesNs, kReadSparesPerPeerNs * peers_.size());
  const uint64_t arrivals = context_.backend->arrivals();
  const bool arrived = std::exchange(arrivals_seen_, arrivals) != arrivals;
  for (auto& [rank, peer] : peers_) {
    if (arrived) accept_spares(rank, peer);
    bool changed = false;
    for (const auto& spare : peer.spares) {
      if (!spare->alive()) continue;
      THESEUS_TRY(spare->progress());
      changed |= !spare->alive();
    }
    if (peer.expect_until_ns != 0 && now >= peer.expect_until_ns) {
      peer.expect_until_ns = 0;
      changed = true;
    }
    drop_superseded(peer);
    if (changed) update_other_rails(peer);
    send_receipts(peer, false);
  }
  return {};
}

void FailoverReceiver::accept_spares(int rank, Peer& peer) {
  const auto on_message = [this, rank, &peer](SpareReceiver& by, MessageSlot message) {
    return deliver(rank, peer, by, std::move(message));
  };
  for (size_t pair = 0; pair < peer.rails.size(); ++pair) {
    const int rail = peer.rails[pair].own, channel = spare_channel(peer.rails, pair, &RailPair::own);
    while (peer.spares.size() < kMaxSparesPerRail * peer.rails.size()) {
      auto connection = context_.backend->accept(rank, rail, channel, SpareReceiver::kBufferBytes);
      if (connection == nullptr) break;
      for (const auto& earlier : peer.spares) {
        if (earlier->is(rail, channel)) earlier->supersede();
      }
      peer.spares.push_back(
          std::make_unique<SpareReceiver>(context_, rail, channel, std::move(connection), on_message));
      update_other_rails(peer);
    }
  }
  if (peer.spares.size() == kMaxSparesPerRail * peer.rails.size()) arrivals_seen_ = 0;
}

void FailoverReceiver::drop_superseded(Peer& peer) {
  std::erase_if(peer.spares, [&peer](const auto& spare) {
    if (spare->alive() || !spare->superseded()) return false;
    for (auto& [port, report] : peer.reports) {
      if (report.by == spare.get()) report = {nullptr, report.highest, {}, true};
    }
    return true;
  });
}

Status FailoverReceiver::deliver(int rank, Peer& peer, SpareReceiver& spare, MessageSlot message) {
  expect_data();
  const MessageHeader& header = message.header();
  const bool query = header.kind == MessageHeader::kQuery;
  if (header.rail >= peer.rails.size()) {
    return Status::internal("rank " + std::to_string(rank) +
                            " sent a malformed message on a spare connection: there is no rail " +
                            std::to_string(header.rail));
  }
  const Result<RailRecvPort*> port = open_port_(rank, header.rail, header.channel);
  if (!port.ok()) return port.status();
  if (const auto unclaimed = peer.unclaimed.find(*port); unclaimed != peer.unclaimed.end()) {
    if (peer.unclaimed.size() > kMaxUnclaimedChannels * peer.rails.size()) return too_many_channels(rank);
    if (!query) ++unclaimed->second, ++peer.unclaimed_messages;
    if (peer.unclaimed_messages > kMaxUnclaimedMessages) {
      return Status::internal("rank " + std::to_string(rank) + " sent more than " +
                              std::to_string(kMaxUnclaimedMessages) +
                              " messages on channels that this rank does not use");
    }
  }
  Report& report = peer.reports[*port];
  report.by = &spare;
  report.owed = true;
  if (query) return {};
  report.highest = std::max(report.highest, header.sequence);
  return (*port)->insert(std::move(message));
}

bool FailoverReceiver::receives_from(int rank) const {
  const auto found = peers_.find(rank);
  return found != peers_.end() && std::ranges::any_of(found->second.spares, &SpareReceiver::alive);
}

void FailoverReceiver::flush_receipts() {
  for (auto& [rank, peer] : peers_) send_receipts(peer, true);
}

// Behind virtual NICs every port is reported, always. Else a port is reported until its resent messages are consumed.
void FailoverReceiver::send_receipts(Peer& peer, bool all) {
  const bool always = context_.paced();
  for (auto each = peer.reports.begin(); each != peer.reports.end();) {
    auto& [port, report] = *each;
    const Receipt current = port->receipt();
    const bool unchanged = current == report.sent;
    const bool done = current.released > report.highest;
    const bool due = report.owed || current.complete >= report.sent.complete + kReceiptEvery ||
                     current.released >= report.sent.released + kReceiptEvery;
    if (!due && (unchanged || !(always || all || done))) {
      each = done && !always && unchanged ? peer.reports.erase(each) : std::next(each);
      continue;
    }
    for (const auto& spare : peer.spares) {
      if ((report.by == nullptr || !report.by->alive()) && spare->alive()) report.by = spare.get();
    }
    if (report.by != nullptr && report.by->send_receipt(current)) {
      report.sent = current;
      report.owed = false;
    }
    ++each;
  }
}

void FailoverReceiver::update_other_rails(Peer& peer) {
  const bool expected = context_.now() < peer.expect_until_ns;
  for (RailRecvPort* port : peer.ports) {
    bool available = false;
    for (size_t pair = 0; pair < peer.rails.size(); ++pair) {
      if (std::cmp_equal(pair, port->route().pair)) continue;
      const int rail = peer.rails[pair].own, channel = spare_channel(peer.rails, pair, &RailPair::own);
      const auto spare = std::ranges::find_if(
          peer.spares, [&](const auto& each) { return each->is(rail, channel) && !each->superseded(); });
      available |= spare == peer.spares.end() ? expected : (*spare)->alive();
    }
    port->set_other_rail(available);
  }
}

void FailoverReceiver::add_waits(WaitSet& waits) const {
  for (const auto& [rank, peer] : peers_) {
    for (const auto& spare : peer.spares) spare->add_waits(waits);
  }
}

}  // namespace theseus
