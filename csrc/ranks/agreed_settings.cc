#include "ranks/agreed_settings.h"

#include <algorithm>
#include <set>

#include "schedule/fixed_order.h"
#include "schedule/places.h"

namespace theseus {
namespace {

using AllWanted = std::span<const WantedSettings>;

std::string rank_has(size_t rank, const std::string& name, const std::string& value) {
  return "rank " + std::to_string(rank) + " has " + name + "=" + value;
}

// The first rank with each value other than `unset`.
std::vector<size_t> first_ranks_by_value(AllWanted wanted, std::string WantedSettings::* setting, const char* unset) {
  std::set<std::string> seen{unset};
  std::vector<size_t> ranks;
  for (size_t rank = 0; rank < wanted.size(); ++rank) {
    if (seen.insert(wanted[rank].*setting).second) ranks.push_back(rank);
  }
  return ranks;
}

struct AlgoWish {
  Forced forced;
  std::string text;  // "rank 1 has NCCL_ALGO=ring"
  bool is_binding;
};

// Sets `list` to what all wishes allow. If that is nothing, it returns them as a clause instead.
std::string intersect_wishes(const std::vector<AlgoWish>& wishes, Collective collective, Forced::List& list) {
  const std::vector<std::string> all = Forced().allowed(collective);
  std::vector<std::string> common = all;
  std::string texts;
  for (const AlgoWish& wish : wishes) {
    const std::vector<std::string> own = wish.forced.allowed(collective);
    if (own.empty() || own == all) continue;  // a list without any algorithm is set aside anyway
    std::erase_if(common, [&](const std::string& name) { return std::ranges::count(own, name) == 0; });
    texts.append(texts.empty() ? "" : ", ").append(wish.text);
    if (common.empty()) return texts;
  }
  list = {.is_set = common != all, .excludes = false, .names = common};
  return "";
}

void agree_on_algorithms(AllWanted wanted, bool is_torch_group, AgreedSettings& agreed) {
  std::vector<AlgoWish> wishes;
  for (const size_t rank : first_ranks_by_value(wanted, &WantedSettings::algo, "")) {
    const WantedSettings& its = wanted[rank];
    const Result<Forced> parsed = parse_algo(its.algo);
    if (!parsed.ok()) {
      const std::string problem = parsed.status().message();
      agreed.warnings.push_back(its.algo_variable + problem.substr(problem.find(':')) + "; the policy picks instead");
      continue;
    }
    if (wishes.empty()) agreed.algo = its.algo_variable + "=" + its.algo;
    const auto binds = [&](const WantedSettings& each) {
      return each.algo == its.algo && (!is_torch_group || each.algo_variable != "NCCL_ALGO");
    };
    wishes.push_back({*parsed, rank_has(rank, its.algo_variable, its.algo), std::ranges::any_of(wanted, binds)});
  }
  if (wishes.size() == 1) agreed.forced = wishes.front().forced;
  if (wishes.size() <= 1) return;
  std::vector<AlgoWish> binding = wishes;
  std::erase_if(binding, [](const AlgoWish& wish) { return !wish.is_binding; });
  for (size_t i = 0; i < agreed.algo_conflicts.size(); ++i) {
    const auto collective = static_cast<Collective>(i);
    const std::string conflict = intersect_wishes(wishes, collective, agreed.forced.lists[i]);
    if (conflict.empty()) continue;
    agreed.algo_conflicts[i] = intersect_wishes(binding, collective, agreed.forced.lists[i]);
    if (agreed.algo_conflicts[i].empty())
      agreed.warnings.push_back("a group of CPU tensors ignores NCCL_ALGO where its ranks disagree: " + conflict);
  }
}

void agree_on_order(AllWanted wanted, AgreedSettings& agreed) {
  const std::vector<size_t> ranks = first_ranks_by_value(wanted, &WantedSettings::deterministic, "0");
  if (ranks.empty()) return;
  const auto text_of = [&](size_t rank) { return rank_has(rank, "THESEUS_DETERMINISTIC", wanted[rank].deterministic); };
  agreed.forced.fixed_order = fixed_order_of(wanted[ranks[0]].deterministic);
  // Two values have one sum in any order.
  if (ranks.size() > 1 && wanted.size() > 2) agreed.order_conflict = text_of(ranks[0]) + ", " + text_of(ranks[1]);
}

// These only affect the speed, so they fail nothing.
void agree_on_the_rest(AllWanted wanted, AgreedSettings& agreed) {
  const std::vector<size_t> ranks = first_ranks_by_value(wanted, &WantedSettings::scheduling, "auto");
  if (!ranks.empty()) agreed.scheduling = wanted[ranks[0]].scheduling;
  if (ranks.size() > 1) {
    agreed.warnings.push_back(rank_has(ranks[1], "THESEUS_SCHEDULING", wanted[ranks[1]].scheduling) +
                              ", but its communicator uses " + agreed.scheduling + ", like rank " +
                              std::to_string(ranks[0]));
  }
  agreed.tunes = std::ranges::all_of(wanted, &WantedSettings::tunes);
  if (!agreed.tunes && std::ranges::any_of(wanted, &WantedSettings::tunes)) {
    agreed.warnings.emplace_back("a communicator is not tuned, because only some of its ranks have THESEUS_TUNE");
  }
  uint32_t named = 0;
  agreed.fallback = UINT32_MAX;
  for (const WantedSettings& each : wanted) {
    named |= each.fallback;
    agreed.fallback &= each.fallback;
  }
  if (named != agreed.fallback) {
    agreed.warnings.emplace_back(
        "THESEUS_FALLBACK holds only for the operations that all ranks of a communicator name");
  }
}

}  // namespace

AgreedSettings AgreedSettings::of(std::span<const WantedSettings> wanted, bool is_torch_group) {
  AgreedSettings agreed;
  agree_on_algorithms(wanted, is_torch_group, agreed);
  agree_on_order(wanted, agreed);
  agree_on_the_rest(wanted, agreed);
  return agreed;
}

Status AgreedSettings::check(Collective collective, DataType type, RedOp op) const {
  const auto refuse = [&](const char* subject, const std::string& conflict) {
    return Status::usage(std::string("the ranks disagree on the ") + subject + " of " + name_of(collective) + ": " +
                         conflict + "; give them one value, or unset it on one side");
  };
  const bool depends_on_order = is_reducing(collective) && is_floating(type) && op != RedOp::Max && op != RedOp::Min;
  if (depends_on_order && !order_conflict.empty()) return refuse("order", order_conflict);
  const std::string& conflict = algo_conflicts[static_cast<size_t>(collective)];
  return conflict.empty() ? Status() : refuse("algorithm", conflict);
}

}  // namespace theseus
