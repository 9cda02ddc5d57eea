#include "engines/host/transfers/all_to_all_run.h"

#include <algorithm>
#include <numeric>
#include <utility>

#include "base/clock.h"

namespace theseus {
namespace {

// At 1 Gbit/s a rank, one more copy of every byte takes about 2 % of the time.
constexpr double kSlowBytesPerNs = 0.125;
// Bytes a rank: the time of a smaller call is mostly latency.
constexpr uint64_t kSmallestTimedCall = 256 << 10;

}  // namespace

AllToAllRun::AllToAllRun(const Team& team, AllToAllChoice request, std::span<const PeerTransfer> transfers,
                         NetworkPace& pace, TransferQueues& queues)
    : team_(team),
      request_(std::move(request)),
      pace_(pace),
      queues_(queues),
      counts_(request_.planner->local_ranks(team.rank).size() * 2 * team.ranks) {
  const std::span<uint64_t> own = row_of(team.rank);
  for (const PeerTransfer& transfer : transfers) {
    const bool local = team.links->is_local(transfer.peer);
    if (local) {
      // The counts go ahead of the pair's message and under its signature, which names the call if it does not match.
      const std::span<uint64_t> row = transfer.sends ? own : row_of(transfer.peer);
      PeerTransfer counts = transfer;
      counts.data = row.data();
      counts.bytes = row.size_bytes();
      transfer.sends ? void(queues.add_send(counts)) : counts_due_.push_back(&queues.add_receive(counts));
    }
    if (local || transfer.bytes < kSmallestRelayed) {
      start_direct(transfer);
    } else {
      own[(transfer.sends ? 0 : team.ranks) + transfer.peer] = transfer.bytes;
      large_.push_back(transfer);
    }
  }
  // A wait drives the network only if a port to another host is open when it begins.
  if (!large_.empty() && !team.uses_network()) {
    status_ = team.links->recv_port(large_.front().peer, 0, kCollectiveChannel).status();
  }
}

std::span<uint64_t> AllToAllRun::row_of(int rank) {
  const std::vector<int>& locals = request_.planner->local_ranks(team_.rank);
  const size_t length = 2 * static_cast<size_t>(team_.ranks);
  return std::span(counts_).subspan(length * (std::ranges::lower_bound(locals, rank) - locals.begin()), length);
}

void AllToAllRun::start_direct(PeerTransfer transfer) {
  if (!transfer.sends) return receives_.push_back(&queues_.add_receive(transfer));
  if (pace_.slow_here) transfer.tag = slow_network_tag(transfer.tag);
  queues_.add_send(transfer);
}

Status AllToAllRun::start_large_messages() {
  if (std::ranges::all_of(counts_, [](uint64_t bytes) { return bytes == 0; })) return {};
  large_since_ns_ = now_ns();
  const RelayPlanner& planner = *request_.planner;
  const RelayPlan plan = planner.plan(team_.rank, counts_, request_.algorithm, pace_.slow, team_.links->slot_bytes());
  const auto is_digest = [](int32_t digest) { return digest != kNotRelayed; };
  relayed_ = std::ranges::any_of(plan.sent_with, is_digest) || std::ranges::any_of(plan.received_with, is_digest);
  RelayExecution::Buffers buffers{std::vector<const uint8_t*>(team_.ranks), std::vector<uint8_t*>(team_.ranks)};
  for (PeerTransfer transfer : large_) {
    const int32_t digest = (transfer.sends ? plan.sent_with : plan.received_with)[transfer.peer];
    if (digest != kNotRelayed) {
      auto* const data = static_cast<uint8_t*>(transfer.data);
      transfer.sends ? void(buffers.send[transfer.peer] = data) : void(buffers.recv[transfer.peer] = data);
      transfer.bytes = 0;
      transfer.tag = relayed_tag(transfer.tag, digest);
    }
    start_direct(transfer);
  }
  return relays_.start(*team_.links, planner.local_ranks(team_.rank), plan.steps, buffers,
                       transfer_tag(team_.rank, Collective::AllToAllV, 0, DataType::Uint8, request_.id));
}

Advance AllToAllRun::advance() {
  if (!status_.ok()) return Advance::Failed;
  if (planned_) return relays_.advance();
  std::erase_if(counts_due_, [](const RecvTransfer* row) { return row->done(); });
  if (!counts_due_.empty()) return Advance::Blocked;
  planned_ = true;
  status_ = start_large_messages();
  return status_.ok() ? Advance::Progressed : Advance::Failed;
}

void AllToAllRun::finish() {
  const auto finds_slow = [](const RecvTransfer* receive) { return receive->ballot() == kSlowNetworkBallot; };
  pace_.slow = 2 * (std::ranges::count_if(receives_, finds_slow) + (pace_.slow_here ? 1 : 0)) > team_.ranks;
  // The mean over the host's ranks and both directions.
  const uint64_t bytes = std::accumulate(counts_.begin(), counts_.end(), uint64_t{0}) / (counts_.size() / team_.ranks);
  if (bytes < kSmallestTimedCall) return;
  pace_.slow_here = static_cast<double>(bytes) < kSlowBytesPerNs * static_cast<double>(now_ns() - large_since_ns_);
}

}  // namespace theseus
