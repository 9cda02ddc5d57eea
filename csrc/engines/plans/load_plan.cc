#include "engines/plans/load_plan.h"

#include <algorithm>

#include "base/env.h"
#include "base/hash.h"
#include "base/wire.h"
#include "hot_swap/outside_plan.h"
#include "schedule/places.h"

namespace theseus {
namespace {

constexpr uint64_t kOffer = 0x4e414c5044414f4c;  // "LOADPLAN": tells this exchange from others on the control plane
constexpr size_t kLongestReason = 4096;

// One rank's verdict on the file. Only ranks that verified it know the properties, and rank 0 always does.
struct Verdict {
  Status status;
  PlanProperties properties;
};

std::string encode(const Verdict& verdict) {
  WireWriter out;
  out.number(static_cast<int32_t>(verdict.status.code()));
  out.number(static_cast<uint8_t>(verdict.properties.in_place));
  out.number(static_cast<uint8_t>(verdict.properties.out_of_place));
  out.number(static_cast<uint8_t>(verdict.properties.any_count));
  out.number(static_cast<uint8_t>(verdict.properties.scales));
  out.text(verdict.status.message().substr(0, kLongestReason));
  return out.take();
}

Verdict decode(const std::string& blob) {
  WireReader in(blob);
  const auto code = in.number<int32_t>();
  Verdict verdict;
  verdict.properties.in_place = in.number<uint8_t>() != 0;
  verdict.properties.out_of_place = in.number<uint8_t>() != 0;
  verdict.properties.any_count = in.number<uint8_t>() != 0;
  verdict.properties.scales = in.number<uint8_t>() != 0;
  const std::string reason = in.text();
  if (code != 0) verdict.status = {static_cast<Code>(code), reason};
  // InProgress would tell the caller to wait for a plan that never comes.
  const bool known_code =
      code >= 0 && code <= static_cast<int32_t>(Code::Timeout) && verdict.status.code() != Code::InProgress;
  if (!known_code || encode(verdict) != blob) return {Status::internal("sent a malformed verdict"), {}};
  return verdict;
}

Verdict verdict_on(const std::string& file, const Team& team) {
  Result<PlanProperties> proven = prove(file, dependable_slots(team.peers), team.topology);
  return proven.ok() ? Verdict{{}, *proven} : Verdict{proven.status(), {}};
}

bool is_first_of_host(const Topology& topology, int rank) {
  const auto& hosts = topology.host_of_rank;
  return std::find(hosts.begin(), hosts.end(), hosts[static_cast<size_t>(rank)]) - hosts.begin() == rank;
}

Status compare_offers(const std::vector<std::string>& offers) {
  uint64_t first_size = 0, first_digest = 0;
  for (size_t rank = 0; rank < offers.size(); ++rank) {
    WireReader in(offers[rank]);
    const auto magic = in.number<uint64_t>();
    const auto size = in.number<uint64_t>();
    const auto digest = in.number<uint64_t>();
    if (!in.at_end() || magic != kOffer) {
      return Status::usage("load_plan: rank " + std::to_string(rank) + " is in another call");
    }
    if (rank == 0) {
      first_size = size;
      first_digest = digest;
    } else if (size != first_size || digest != first_digest) {
      return Status::argument("load_plan: rank 0 gave a plan of " + std::to_string(first_size) + " bytes, rank " +
                              std::to_string(rank) + " another one, of " + std::to_string(size) +
                              " bytes; all ranks must give the same");
    }
  }
  return {};
}

// Reads this rank's part of the file, and gives its connections their channels.
Status read_own_part(const std::string& file, const Team& team, LoadedPlan& description, Plan& plan) {
  Result<Plan> parsed = parse_plan_of_rank(file, team.rank);
  if (!parsed.ok()) return parsed.status();
  plan = std::move(*parsed);
  if (plan.ranks != team.ranks) {
    return Status::argument("plan '" + plan.name + "' is for " + std::to_string(plan.ranks) +
                            " ranks, this communicator has " + std::to_string(team.ranks));
  }
  if (plan.rank_plans.size() != 1) {
    return Status::argument("plan '" + plan.name + "' has no part for rank " + std::to_string(team.rank));
  }
  RankPlan& part = plan.rank_plans.front();
  description.name = plan.name;
  description.collective = plan.collective;
  description.root = plan.root;
  description.chunks_per_block = plan.chunks_per_block;
  description.thread_blocks = static_cast<int>(part.thread_blocks.size());
  description.connections = static_cast<int>(part.connections.size());
  if (Status placed = place_connections(part, team.topology); !placed.ok()) {
    return Status(placed.code(), "plan '" + plan.name + "': " + placed.message());
  }
  return {};
}

}  // namespace

Result<LoadedPlan> load_plan_file(const std::string& file, const Team& team, RankControl& control, PlanStore& store,
                                  const std::function<Status(const Plan&)>& check_runs) {
  const Deadline deadline = Deadline::after(team.settings.init_timeout());
  WireWriter offer;
  offer.number(kOffer).number(static_cast<uint64_t>(file.size())).number(hash_bytes(file.data(), file.size()));
  Result<std::vector<std::string>> offers = control.exchange(offer.take(), deadline);
  if (!offers.ok()) return offers.status();
  THESEUS_TRY(compare_offers(*offers));

  Verdict own;
  LoadedPlan description;
  Plan part;
  own.status = read_own_part(file, team, description, part);
  if (own.status.ok()) own.status = check_runs(part);
  if (own.status.ok() && is_first_of_host(team.topology, team.rank)) own = verdict_on(file, team);
  Result<std::vector<std::string>> verdicts = control.exchange(encode(own), deadline);
  if (!verdicts.ok()) return verdicts.status();
  for (size_t rank = 0; rank < verdicts->size(); ++rank) {
    const Status status = decode((*verdicts)[rank]).status;
    if (!status.ok()) return Status(status.code(), "load_plan, rank " + std::to_string(rank) + ": " + status.message());
  }
  const PlanProperties known = decode((*verdicts)[0]).properties;
  description.in_place = known.in_place;
  description.out_of_place = known.out_of_place;
  description.any_count = known.any_count;
  description.scales = known.scales;
  return store.add_loaded(std::move(description), std::move(part));
}

}  // namespace theseus
