// How the members of a child communicator (split, shrink, grow) find the id that they meet under.
#include <algorithm>
#include <cstring>
#include <numeric>
#include <set>

#include "base/os/interrupt.h"
#include "base/wire.h"
#include "bootstrap/rendezvous/rendezvous.h"
#include "runtime/impl.h"
#include "runtime/init.h"

namespace theseus {
namespace {

// "SPLITKEY". Without it, color 0 and key 0 are the same bytes as a grow without ids.
constexpr uint64_t kSplit = 0x59454b54494c5053;

struct SplitMembers {
  std::vector<std::pair<int, int>> keyed;  // key and parent rank, in the order of their new ranks
  bool all_share = true;                   // the real NCCL's connections: all ranks of the parent, of any color
};

Result<SplitMembers> members_of(int color, const std::vector<std::string>& blobs) {
  SplitMembers members;
  for (size_t rank = 0; rank < blobs.size(); ++rank) {
    WireReader in(blobs[rank]);
    const auto magic = in.number<uint64_t>();
    const int its_color = in.number<int>();
    const int its_key = in.number<int>();
    members.all_share &= in.number<uint8_t>() != 0;
    if (!in.at_end() || magic != kSplit) {
      return Status::usage("rank " + std::to_string(rank) + " is in another call than split");
    }
    if (its_color == color) members.keyed.emplace_back(its_key, static_cast<int>(rank));
  }
  std::ranges::sort(members.keyed);
  return members;
}

std::string bytes_of(const std::optional<UniqueId>& id) {
  return id.has_value() ? std::string(id->bytes, sizeof id->bytes) : std::string();
}

// Each blob: the id that a rank passed, and the one that it created; either may be empty.
Result<UniqueId> id_to_grow_by(const std::vector<std::string>& blobs) {
  UniqueId id;
  std::set<std::string> passed, created;
  for (size_t rank = 0; rank < blobs.size(); ++rank) {
    WireReader in(blobs[rank]);
    const std::string its_passed = in.text();
    const std::string its_created = in.text();
    const auto is_id = [](const std::string& bytes) { return bytes.empty() || bytes.size() == sizeof id.bytes; };
    if (!in.at_end() || !is_id(its_passed) || !is_id(its_created)) {
      return Status::usage("rank " + std::to_string(rank) + " is in another call than grow");
    }
    if (!its_passed.empty()) passed.insert(its_passed);
    if (!its_created.empty()) created.insert(its_created);
  }
  const std::set<std::string>& candidates = passed.empty() ? created : passed;
  if (candidates.empty()) {
    return Status::usage("no rank has an id to grow by: one must call ncclCommGetUniqueId first, or pass a uniqueId");
  }
  if (candidates.size() > 1) {
    return Status::usage("the ranks have " + std::to_string(candidates.size()) +
                         " different ids to grow by: pass the one uniqueId that the new ranks were given");
  }
  std::memcpy(id.bytes, candidates.begin()->data(), sizeof id.bytes);
  return id;
}

// An all-gather over the parent's control plane, under the parent's lock.
Result<std::vector<std::string>> gather_over(Communicator::Impl& parent, const std::string& blob,
                                             const Deadline& deadline) {
  RankControl& control = parent.control;
  THESEUS_TRY(control.derivable());
  if (control.plane() == nullptr) return std::vector<std::string>{blob};
  const uint64_t since = now_ns();
  parent.state.calls().show_wait({WaitKind::Derive, 0, since, since});
  Result<std::vector<std::string>> all = control.plane()->all_gather(blob, deadline, control.revoked());
  parent.state.calls().end_wait(now_ns());
  if (!all.ok() && was_interrupted()) return control.abandon(control.interrupt());
  return all;
}

// The id that the members of a child derive alike. The first member hosts the rendezvous.
UniqueId child_id(const Team& parent, const std::vector<int>& members, const std::string& label) {
  if (members.size() == 1) return {};
  const Peer& first = parent.peers[static_cast<size_t>(members.front())];
  return derive_unique_id(derive_id(parent.id, label),
                          server_of(parent.peers[static_cast<size_t>(parent.rank)], first));
}

}  // namespace

Status join_split(Communicator::Impl& child, Communicator::Impl& parent, QueueTurn* turn, int color, int key) {
  const Deadline deadline = join_deadline(child.config);
  if (turn != nullptr) THESEUS_TRY(turn->await(child.state.until_aborted(deadline)));
  // Released before the members meet, which may take long: an abort of the parent waits for this lock.
  std::unique_lock lock(parent.queue.running());
  if (turn != nullptr) turn->end();
  const int generation = parent.children.next_split();
  // Only on request, because a wait inside NCCL has no time limit and does not notice a rank that dies.
  const uint8_t shares = parent.config.split_share && parent.engines.can_share_nccl() ? 1 : 0;
  const Result<std::vector<std::string>> blobs =
      gather_over(parent, WireWriter().number(kSplit).number(color).number(key).number(shares).take(),
                  child.state.until_aborted(deadline));
  if (!blobs.ok()) return blobs.status();
  const Result<SplitMembers> members = members_of(color, *blobs);
  if (!members.ok()) return members.status();
  const std::vector<std::pair<int, int>>& keyed = members->keyed;
  const auto own = std::ranges::find(keyed, std::pair(key, parent.team.rank));
  if (own == keyed.end()) return Status::internal("rank 0 relayed a wrong color or key for this rank's split");
  child.set_ranks(static_cast<int>(keyed.size()), static_cast<int>(own - keyed.begin()));
  if (members->all_share)
    parent.engines.derive_nccl(child.engines, RealComm::Split{color, key}, child.state.until_aborted(deadline));
  if (color < 0) return {};
  ParentRanks ranks{parent.control.departures(), {}};
  for (const auto& [its_key, rank] : keyed) ranks.members.push_back(rank);
  const UniqueId unique_id =
      child_id(parent.team, ranks.members, "split " + std::to_string(generation) + " color " + std::to_string(color));
  lock.unlock();
  return join(child, unique_id, deadline, ranks);
}

// The survivors have no exchange of their own yet, so unlike a split this relies on equal options, as NCCL does.
Status share_with_survivors(Communicator::Impl& child, Communicator::Impl& parent, QueueTurn* turn,
                            const std::vector<int>& excluded) {
  const Deadline deadline = child.state.until_aborted(join_deadline(child.config));
  if (turn != nullptr) THESEUS_TRY(turn->await(deadline));
  const std::lock_guard lock(parent.queue.running());
  if (turn != nullptr) turn->end();
  if (parent.engines.can_share_nccl()) parent.engines.derive_nccl(child.engines, RealComm::Shrink{excluded}, deadline);
  return {};
}

Status join_shrink(Communicator::Impl& child, const Communicator::Impl& parent, const std::vector<int>& survivors,
                   int generation, bool is_stopped) {
  std::string label = "shrink " + std::to_string(generation);
  for (const int rank : survivors) label += " " + std::to_string(rank);
  const Generation before = generation_of(parent.team);
  // A parent that still runs with all its ranks may go on beside its child, so its hosts stay in the job.
  const bool replaces_parent = is_stopped || parent.control.departures()->count() > 0;
  THESEUS_TRY(join(child, child_id(parent.team, survivors, label), join_deadline(child.config),
                   {parent.control.departures(), survivors}));
  if (replaces_parent) note_shrink(before, generation_of(child.team));
  return {};
}

Status join_grow(Communicator::Impl& child, Communicator::Impl& parent, QueueTurn* turn,
                 const std::optional<UniqueId>& passed, const std::optional<UniqueId>& created) {
  const Deadline deadline = join_deadline(child.config);
  if (turn != nullptr) THESEUS_TRY(turn->await(child.state.until_aborted(deadline)));
  std::unique_lock lock(parent.queue.running());
  if (turn != nullptr) turn->end();
  const Result<std::vector<std::string>> blobs = gather_over(
      parent, WireWriter().text(bytes_of(passed)).text(bytes_of(created)).take(), child.state.until_aborted(deadline));
  if (!blobs.ok()) return blobs.status();
  const Result<UniqueId> unique_id = id_to_grow_by(*blobs);
  if (!unique_id.ok()) return unique_id.status();
  ParentRanks ranks{parent.control.departures(), std::vector<int>(blobs->size())};
  std::iota(ranks.members.begin(), ranks.members.end(), 0);
  lock.unlock();
  return join(child, *unique_id, deadline, ranks);
}

}  // namespace theseus
