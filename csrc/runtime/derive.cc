// Communicators that come from a parent (split, shrink, grow): how their members find the id under which they meet.
#include <algorithm>
#include <cstring>
#include <numeric>
#include <set>

#include "base/os/interrupt.h"
#include "base/wire.h"
#include "net/rendezvous/rendezvous.h"
#include "runtime/impl.h"

namespace theseus {
namespace {

// "SPLITKEY". Without it, color 0 and key 0 are the same bytes as a grow without ids.
constexpr uint64_t kSplit = 0x59454b54494c5053;

// Key and parent rank of the ranks that chose `color`, in the order of their new ranks.
Result<std::vector<std::pair<int, int>>> members_of(int color, const std::vector<std::string>& blobs) {
  std::vector<std::pair<int, int>> members;
  for (size_t rank = 0; rank < blobs.size(); ++rank) {
    WireReader in(blobs[rank]);
    const auto magic = in.number<uint64_t>();
    const int its_color = in.number<int>();
    const int its_key = in.number<int>();
    if (!in.at_end() || magic != kSplit) {
      return Status::usage("rank " + std::to_string(rank) + " is in another call than split");
    }
    if (its_color == color) members.emplace_back(its_key, static_cast<int>(rank));
  }
  std::sort(members.begin(), members.end());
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

}  // namespace

Result<std::vector<std::string>> Communicator::Impl::gather_over(Communicator::Impl& parent, const std::string& blob,
                                                                 const Deadline& deadline) {
  THESEUS_TRY(parent.derivable());
  if (parent.control_plane == nullptr) return std::vector<std::string>{blob};
  Result<std::vector<std::string>> all =
      parent.control_plane->all_gather(blob, deadline.with_cancel(&aborted), parent.is_revoked());
  if (!all.ok() && was_interrupted()) return parent.abandon(parent.interrupt());
  return all;
}

// Everybody's color and key over the parent's control plane, then the ranks of one color meet like any others, under an
// id that they derive alike.
Status Communicator::Impl::join_split(Communicator::Impl& parent, int color, int key) {
  const Deadline deadline = join_deadline();
  // Not held while the members meet, which may take long: an abort of the parent waits for this lock.
  std::unique_lock lock(parent.running);
  const int generation = parent.splits++;
  const Result<std::vector<std::string>> gathered =
      gather_over(parent, WireWriter().number(kSplit).number(color).number(key).take(), deadline);
  if (!gathered.ok()) return gathered.status();
  const Result<std::vector<std::pair<int, int>>> found = members_of(color, *gathered);
  if (!found.ok() || color < 0) return found.status();
  const std::vector<std::pair<int, int>>& members = *found;
  const auto me = std::find(members.begin(), members.end(), std::pair(key, parent.self->rank()));
  if (me == members.end()) return Status::internal("rank 0 relayed a wrong color or key for this rank's split");
  CommunicatorAccess::set_shape(*self, static_cast<int>(members.size()), static_cast<int>(me - members.begin()));
  UniqueId unique_id{};
  if (members.size() > 1) {
    const Id128 nonce = derive_id(parent.id, "split " + std::to_string(generation) + " color " + std::to_string(color));
    unique_id = derive_unique_id(nonce, parent.peers[members.front().second].server);
  }
  std::vector<int> parent_ranks;
  parent_ranks.reserve(members.size());
  for (const auto& [its_key, rank] : members) parent_ranks.push_back(rank);
  const std::shared_ptr<Departures> of_parent = parent.departures;
  lock.unlock();
  return meet_members(unique_id, deadline, of_parent, parent_ranks);
}

Status Communicator::Impl::join_shrink(const Communicator::Impl& parent, const std::vector<int>& survivors,
                                       int generation) {
  UniqueId unique_id{};
  if (survivors.size() > 1) {
    std::string label = "shrink " + std::to_string(generation);
    for (const int rank : survivors) label += " " + std::to_string(rank);
    unique_id = derive_unique_id(derive_id(parent.id, label), parent.peers[survivors.front()].server);
  }
  return meet_members(unique_id, join_deadline(), std::shared_ptr(parent.departures), survivors);
}

Status Communicator::Impl::join_grow(Communicator::Impl& parent, const std::optional<UniqueId>& passed,
                                     const std::optional<UniqueId>& created) {
  const Deadline deadline = join_deadline();
  std::unique_lock lock(parent.running);
  const Result<std::vector<std::string>> blobs =
      gather_over(parent, WireWriter().text(bytes_of(passed)).text(bytes_of(created)).take(), deadline);
  if (!blobs.ok()) return blobs.status();
  const Result<UniqueId> unique_id = id_to_grow_by(*blobs);
  if (!unique_id.ok()) return unique_id.status();
  std::vector<int> parent_ranks(blobs->size());
  std::iota(parent_ranks.begin(), parent_ranks.end(), 0);
  const std::shared_ptr<Departures> of_parent = parent.departures;
  lock.unlock();
  return meet_members(*unique_id, deadline, of_parent, parent_ranks);
}

}  // namespace theseus
