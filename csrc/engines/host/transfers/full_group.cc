#include "engines/host/transfers/full_group.h"

#include <algorithm>
#include <utility>

#include "base/clock.h"
#include "select/balance/relay_planner.h"

namespace theseus {
namespace {

// Long enough for the ranks of a step to arrive. A program in which some rank needs a held message before it sends its
// own loses this time once.
constexpr uint64_t kLongestHoldNs = 100'000'000;

}  // namespace

bool FullGroup::is_full(const Team& team, std::span<const PeerTransfer> transfers) {
  if (transfers.size() != 2 * static_cast<size_t>(team.ranks - 1)) return false;
  std::vector<bool> seen(2 * static_cast<size_t>(team.ranks));
  for (const PeerTransfer& transfer : transfers) {
    const size_t index = 2 * static_cast<size_t>(transfer.peer) + (transfer.sends ? 1 : 0);
    if (seen[index]) return false;
    seen[index] = true;
  }
  return true;
}

FullGroup::FullGroup(const Team& team, std::span<const PeerTransfer> transfers, uint64_t next_request,
                     GroupHistory& history, TransferQueues& queues)
    : team_(team), history_(history), vote_(team.ranks) {
  const auto leaves_host = [&team](const PeerTransfer& each) { return each.sends && !team.links->is_local(each.peer); };
  size_t leaving = 0;
  for (const PeerTransfer& transfer : transfers) leaving += leaves_host(transfer) ? transfer.bytes : 0;
  const bool large = leaving >= kSmallestGroupedRequest;
  const uint32_t ballot = history.ledger.ballot(next_request, large);
  vote_.count(ballot);
  parts_.reserve(transfers.size());
  for (const PeerTransfer& transfer : transfers) {
    Part& part = parts_.emplace_back(Part{&transfer});
    if (!transfer.sends) {
      part.receive = &queues.add_receive(transfer);
      part.receive->set_cut_rule(RecvTransfer::CutRule::Wait);
      continue;
    }
    PeerTransfer voting = transfer;
    const RequestSignature& signature = transfer.tag.signature;
    voting.tag = transfer_tag(team.rank, Collective::SendRecv, signature.count, signature.type, ballot);
    SendTransfer& send = queues.add_send(voting);
    if (!large || !leaves_host(transfer) || transfer.bytes < kSmallestRelayed) continue;
    part.large_send = &send;
    if (history.holds_sends) send.hold();
  }
  if (large && history.holds_sends) hold_until_ns_ = now_ns() + kLongestHoldNs;
}

void FullGroup::resume_sends() {
  hold_until_ns_ = 0;
  for (const Part& part : parts_) {
    if (part.large_send != nullptr) part.large_send->resume();
  }
}

void FullGroup::apply_verdict() {
  const bool cuts = forms_all_to_all();
  if (cuts || hold_expired_) history_.holds_sends = cuts;
  resume_sends();
  for (Part& part : parts_) {
    if (part.receive != nullptr) {
      part.receive->set_cut_rule(cuts ? RecvTransfer::CutRule::Accept : RecvTransfer::CutRule::Refuse);
    } else if (cuts && part.large_send != nullptr) {
      part.remaining = part.transfer->bytes - part.large_send->cut();
    }
  }
}

Advance FullGroup::advance() {
  if (verdict_ != GroupVote::Verdict::Open) {
    const auto is_settled = [this](const Part& part) {
      return part.receive == nullptr || part.receive->done() || team_.links->is_local(part.transfer->peer);
    };
    return !forms_all_to_all() || std::ranges::all_of(parts_, is_settled) ? Advance::Done : Advance::Blocked;
  }
  for (Part& part : parts_) {
    const std::optional<uint32_t> ballot = part.receive == nullptr ? std::nullopt : part.receive->ballot();
    if (ballot.has_value() && !std::exchange(part.counted, true)) vote_.count(*ballot);
  }
  verdict_ = vote_.verdict();
  if (verdict_ != GroupVote::Verdict::Open) {
    apply_verdict();
    return Advance::Progressed;
  }
  if (hold_until_ns_ == 0 || now_ns() < hold_until_ns_) return Advance::Blocked;
  hold_expired_ = true;
  resume_sends();
  return Advance::Progressed;
}

// Transfers inside the host go on as they are, so their remainders are empty.
std::vector<PeerTransfer> FullGroup::remainders(uint32_t request) const {
  std::vector<PeerTransfer> found;
  found.reserve(parts_.size());
  for (const Part& part : parts_) {
    const PeerTransfer& whole = *part.transfer;
    const bool local = team_.links->is_local(whole.peer);
    const size_t bytes = whole.sends || local ? part.remaining : whole.bytes - part.receive->received();
    found.push_back({whole.sends, whole.peer, static_cast<uint8_t*>(whole.data) + (whole.bytes - bytes), bytes,
                     kCollectiveChannel,
                     transfer_tag(team_.rank, Collective::AllToAllV, bytes, DataType::Uint8, request)});
  }
  return found;
}

}  // namespace theseus
