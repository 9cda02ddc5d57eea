#include "engines/set/all_to_all_voter.h"

#include <algorithm>
#include <functional>
#include <utility>

#include "base/env.h"
#include "base/log.h"
#include "base/notice.h"

namespace theseus {
namespace {

void* lowest_address(std::span<const PointToPointCall* const> group, bool sends) {
  void* lowest = nullptr;
  for (const PointToPointCall* call : group) {
    if (call->sends != sends || call->count == 0) continue;
    if (lowest == nullptr || std::less()(call->data, lowest)) lowest = call->data;
  }
  return lowest;
}

}  // namespace

std::optional<CheckedAllToAllV> as_all_to_all(std::span<const PointToPointCall* const> group, int rank, int ranks) {
  const auto peers = static_cast<size_t>(ranks);
  if (group.size() != 2 * peers && group.size() + 2 != 2 * peers) return std::nullopt;
  CheckedAllToAllV whole{lowest_address(group, true), lowest_address(group, false), DataType::Uint8,
                         group.front()->stream, std::vector<CheckedAllToAllV::Split>(peers)};
  whole.on_gpu = true;
  std::vector<bool> seen(2 * peers);
  for (const PointToPointCall* call : group) {
    const auto peer = static_cast<size_t>(call->peer);
    const size_t index = 2 * peer + (call->sends ? 1 : 0);
    if (seen[index] || call->stream != whole.stream || (call->peer == rank && group.size() < seen.size())) {
      return std::nullopt;
    }
    seen[index] = true;
    if (call->count == 0) continue;
    CheckedAllToAllV::Split& split = whole.splits[peer];
    const auto base = reinterpret_cast<uintptr_t>(call->sends ? whole.send : whole.recv);
    (call->sends ? split.send_offset : split.recv_offset) = reinterpret_cast<uintptr_t>(call->data) - base;
    (call->sends ? split.send_count : split.recv_count) = call->bytes();
    (call->sends ? whole.sent : whole.received) += call->bytes();
  }
  return whole;
}

AllToAllVoter::AllToAllVoter(DataPath& path, NcclEngine* nccl)
    : path_(path),
      nccl_(nccl),
      scratch_bytes_(static_cast<uint32_t>(settings::nccl_chunk_bytes())),
      ledger_(path.parts().team.rank, path.parts().team.ranks) {}

void AllToAllVoter::record_all_to_all() {
  for (int peer = 0; peer < path_.parts().team.ranks; ++peer) {
    for (const bool sends : {true, false}) ledger_.record(sends, peer);
  }
}

// A rank 0 that has left has sent its last answer. If that was meant for this rank, it arrives well within the wait.
Result<std::string> AllToAllVoter::vote(const CheckedAllToAllV& call) {
  const CommParts& parts = path_.parts();
  CountVote vote{
      ledger_.ballot(path_.next_request(), /*large=*/true), pace_.call(), {pace_.proposed_skip(), scratch_bytes_}, {}};
  for (const auto count : {&CheckedAllToAllV::Split::send_count, &CheckedAllToAllV::Split::recv_count}) {
    for (const CheckedAllToAllV::Split& split : call.splits) vote.counts.push_back(split.*count * size_of(call.type));
  }
  // A rank that has voted must wait for the answer. So on the real NCCL it votes only when all have just been heard.
  if (nccl_ != nullptr && !path_.adaptation()->counts().try_vote(vote, pace_.patience_ns())) return std::string();
  DepartedRanks::AgreementWait wait;
  return path_.adaptation()->counts().vote(vote, pace_.patience_ns(), [&]() -> Result<bool> {
    THESEUS_TRY(parts.control.check_alive());
    const uint64_t waited_ns = now_ns() - wait.since_ns;
    if (waited_ns > pace_.patience_ns())
      THESEUS_TRY(parts.waiter.check_timeout(waited_ns - pace_.patience_ns(), "agreement"));
    THESEUS_TRY(path_.adaptation()->check_paths(static_cast<double>(waited_ns) / 1e9));
    if (!parts.departed.any() || !parts.control.departures()->find(0).has_value()) return true;
    return !parts.departed.blocks_agreement(wait, {0}).has_value();
  });
}

// A graph would keep the counts and the health of its capture for good.
Result<std::optional<Request>> AllToAllVoter::select(const CheckedAllToAllV& call) {
  const CommParts& parts = path_.parts();
  const bool runs_once = nccl_ != nullptr ? nccl_->can_time(call.stream) : path_.streams()->can_time(call.stream);
  if (parts.departed.any() || !runs_once || !pace_.is_due(now_ns()) || !path_.wants_relays())
    return std::optional<Request>();
  const Result<std::string> answer = vote(call);
  if (!answer.ok()) return parts.control.abandon(answer.status());
  if (answer->empty()) {
    THESEUS_INFO(kLogTuning, "an uneven all-to-all cannot be relayed: a rank is late, or makes other calls");
    pace_.refused();
    if (pace_.seems_out_of_step() && parts.team.rank == 0 && !std::exchange(warned_, true)) {
      warn_user(
          "uneven all-to-alls are not relayed, because a rank is always late, or once grouped its sends and receives "
          "differently; THESEUS_ALGO=AllToAllV:direct stops the attempts");
    }
    return std::optional<Request>();
  }
  const Result<AgreedCounts> counts = AgreedCounts::decode(*answer, parts.team.topology, parts.team.rank);
  if (!counts.ok()) return parts.control.fail(counts.status());
  Result<Request> request =
      path_.select_voted(call, *counts, nccl_ != nullptr, [&, bytes = counts->terms.scratch_bytes] {
        return nccl_ != nullptr ? nccl_->relays().prepare(bytes) : path_.streams()->prepare_relays(bytes);
      });
  if (!request.ok()) return request.status();
  pace_.accepted(counts->terms.skip, request->relayed.wanted);
  return std::optional(std::move(*request));
}

}  // namespace theseus
