#include "select/cost/choose.h"

#include <algorithm>
#include <cmath>
#include <cstdio>
#include <string_view>

#include "compiler/algorithms/cables.h"
#include "compiler/codegen/flatten.h"
#include "compiler/sliced.h"
#include "schedule/fixed_order.h"
#include "schedule/places.h"
#include "select/cost/built_in_time.h"
#include "select/cost/machine.h"

namespace theseus {
namespace {

// What an algorithm costs on its critical path. Bytes are those of the busiest rank (shm) or host and direction (net).
struct Work {
  double shm_steps = 0;
  double net_steps = 0;
  double messages = 0;  // of the busiest rank, both directions
  double moved = 0;     // bytes that the busiest rank copies or reduces
  double net_bytes = 0;
  double rails = 1;    // rails that net_bytes are spread over
  double senders = 1;  // hosts that send to the busiest one at the same time
};

// The shape of the cluster as the formulas below need it.
struct Shape {
  double n, hosts, locals, rails, bytes;
  double
      sums;  // values of a chunk that must leave their hosts to be added: one for each host, but see FixedOrder::Tree
  double host_nics;  // more than `rails` where ranks have their own; only an algorithm in which all send uses them
  bool many_hosts;
  double rounds;       // log2(n), rounded up
  double host_rounds;  // log2(hosts), rounded up
};

Shape shape_of(const RequestShape& request, FixedOrder order = FixedOrder::None) {
  const TopologySummary& t = request.topology;
  Shape s{};
  s.n = std::max(t.ranks, 1);
  s.hosts = std::max(t.hosts, 1);
  s.locals = t.ranks_per_host > 0 ? t.ranks_per_host : std::ceil(s.n / s.hosts);
  s.rails = std::max(t.rails, 1);
  s.sums = order == FixedOrder::Tree ? std::max<double>(t.subtrees, s.hosts) : s.hosts;
  s.host_nics = std::max<double>(t.host_nics, s.rails);
  s.bytes = static_cast<double>(request.bytes);
  s.many_hosts = t.hosts > 1;
  s.rounds = std::ceil(std::log2(s.n));
  s.host_rounds = std::ceil(std::log2(s.hosts));
  return s;
}

// `halves`: an AllReduce is a ReduceScatter and an AllGather; each of those is one half.
Work direct_work(const RequestShape& request, const Shape& s, double halves) {
  const double share = s.bytes * (s.n - 1) / s.n;
  Work w;
  w.rails = is_rooted(request.collective) ? s.rails : s.host_nics;
  (s.many_hosts ? w.net_steps : w.shm_steps) = halves;
  w.messages = 2 * halves * (s.n - 1);
  w.moved = 2 * halves * share;
  w.net_bytes = halves * s.bytes * (s.n - s.locals) * s.locals / s.n;
  w.senders = s.hosts - 1;
  switch (request.collective) {
    case Collective::Broadcast:
      w.messages = s.n - 1;
      w.moved = 2 * s.bytes;  // readers work side by side
      w.net_bytes = s.bytes * (s.n - s.locals);
      break;
    case Collective::Reduce:
      w.messages = s.n - 1;
      w.moved = s.bytes * s.n;  // the root folds alone
      w.net_bytes = s.bytes * (s.n - s.locals);
      break;
    case Collective::AllToAll: w.net_bytes = s.bytes * s.locals * (s.n - s.locals) / s.n; break;
    default: break;
  }
  return w;
}

Work ring_work(const RequestShape& request, const Shape& s, double halves) {
  Work w;
  w.rails = s.rails;
  const bool is_chain = is_rooted(request.collective);
  const double hops = (s.n - 1) * (is_chain ? 1 : halves);
  w.net_steps = s.many_hosts ? hops * s.hosts / s.n : 0;
  w.shm_steps = hops - w.net_steps;
  w.messages = 2 * (is_chain ? 1 : hops);
  const double share = is_chain ? s.bytes : s.bytes * (s.n - 1) / s.n * halves;
  w.moved = 2 * share;
  w.net_bytes = share;
  return w;
}

Work tree_work(const RequestShape& request, const Shape& s) {
  const double ways = request.collective == Collective::AllReduce ? 2 : 1;
  Work w;
  w.net_steps = ways * s.host_rounds;
  w.shm_steps = ways * s.rounds - w.net_steps;
  w.messages = ways * s.rounds;
  w.moved = ways * s.rounds * s.bytes;
  w.net_bytes = s.host_rounds * s.bytes;
  return w;
}

// In the fixed order, a tree has one fold for each host and each level of groups.
Work ordered_tree_work(const RequestShape& request, const Shape& s) {
  const double ways = request.collective == Collective::AllReduce ? 2 : 1;
  const bool is_star = s.hosts <= kMaxHostsInOneSum;
  const double levels = is_star ? std::min(s.hosts - 1, 1.0) : std::ceil(s.host_rounds / 4);
  const double children = is_star ? s.hosts - 1 : levels * (kMaxHostsInAGroup - 1);
  Work w;
  w.net_steps = ways * levels;
  w.shm_steps = s.locals > 1 ? ways : 0;
  w.messages = ways * (children + s.locals - 1);
  w.moved = (w.messages + 1) * s.bytes;
  w.net_bytes = (ways - 1 + s.sums / s.hosts) * children * s.bytes;
  w.senders = children;
  return w;
}

Work doubling_work(const RequestShape& request, const Shape& s) {
  Work w;
  const bool is_power = std::exp2(s.rounds) == s.n;
  const double steps = request.collective == Collective::AllReduce && !is_power ? s.rounds + 1 : s.rounds;
  w.net_steps = s.many_hosts ? s.host_rounds : 0;
  w.shm_steps = steps - w.net_steps;
  w.messages = 2 * steps;
  w.moved = 2 * steps * s.bytes;
  w.net_bytes = s.host_rounds * s.locals * s.bytes;
  if (request.collective != Collective::AllReduce) {
    w.messages = 2 * (s.n - 1);
    w.moved = 2 * s.bytes;
    w.net_bytes = s.bytes * s.locals * (s.hosts - 1) / s.hosts;
    w.rails = s.host_nics;
  }
  return w;
}

Work halving_doubling_work(const Shape& s) {
  Work w;
  w.rails = s.host_nics;
  w.net_steps = s.many_hosts ? 2 * s.host_rounds : 0;
  w.shm_steps = 2 * s.rounds - w.net_steps;
  w.messages = 4 * (s.n - 1);
  w.moved = 4 * s.bytes * (s.n - 1) / s.n;
  // Twice what it sends: the rounds of a piece wait for each other, and half of the time the rails do too.
  w.net_bytes = 2 * 2 * s.bytes * s.locals * (s.hosts - 1) / s.hosts;
  return w;
}

Work hierarchical_work(const RequestShape& request, const Shape& s, double halves) {
  Work w;
  w.rails = s.host_nics;
  const bool has_lanes = s.locals > 1;
  const bool is_chain = is_rooted(request.collective);
  const double ways = is_chain ? 1 : halves;
  w.shm_steps = has_lanes ? ways * (is_chain ? 2 : 1) : 0;
  w.net_steps = s.many_hosts ? ways * (is_chain ? 2 : 1) : 0;
  const double pieces = s.hosts > 1 ? s.rails / std::min(s.rails, s.locals) : 1;
  const double blocks = request.collective == Collective::AllReduce ? 2 * pieces : pieces;
  w.messages = ways * 2 * blocks * (s.hosts - 1 + s.hosts * (s.locals - 1));
  w.moved = (is_chain ? 3 : 2 * ways) * s.bytes;
  w.net_bytes = is_chain ? s.bytes : ways * s.bytes * (s.hosts - 1) / s.hosts;
  w.senders = s.hosts - 1;
  return w;
}

// As hierarchical, but along a ring instead of directly: more steps, and each host receives from only one.
Work hm_work(const RequestShape& request, const Shape& s, double halves) {
  Work w = hierarchical_work(request, s, halves);
  w.net_steps = halves * (s.hosts - 1);
  w.senders = 1;
  return w;
}

// As hm, but no sum is stored on its way.
Work rail_rings_work(const RequestShape& request, const Shape& s, double halves) {
  Work w = hm_work(request, s, halves);
  w.moved *= (s.n - 1) / s.n;
  return w;
}

// As hierarchical, with one exchange for each level of groups of 16 hosts, and up to 512 chunks or one for each rank.
Work multilevel_work(const RequestShape& request, const Shape& s, double halves) {
  Work w = hierarchical_work(request, s, halves);
  const bool one_block = request.collective == Collective::AllReduce || request.collective == Collective::Reduce;
  const double chunks = one_block ? std::min(2 * s.n, 512.0) : std::max(s.n, 512.0);
  w.net_steps = halves * std::ceil(s.host_rounds / 4);
  w.messages = 2 * halves * chunks;
  w.net_bytes *= (halves - 1 + s.sums / s.hosts) / halves;
  return w;
}

// As hm, but both ways round the ring of hosts.
Work cables_work(const RequestShape& request, const Shape& s, double halves) {
  Work w = hm_work(request, s, halves);
  w.net_steps = halves * std::floor(s.hosts / 2);
  if (s.hosts > 2) w.net_bytes /= 2;
  return w;
}

Work one_shot_work(const Shape& s) {
  Work w;
  (s.many_hosts ? w.net_steps : w.shm_steps) = 1;
  w.messages = 2 * (s.n - 1);
  w.moved = 2 * (s.n - 1) * s.bytes;
  w.net_bytes = s.locals * (s.n - s.locals) * s.bytes;
  return w;
}

Work work_of(Pattern pattern, const RequestShape& request, FixedOrder order) {
  const Shape s = shape_of(request, order);
  const double halves = request.collective == Collective::AllReduce ? 2 : 1;
  switch (pattern) {
    case Pattern::OneShot: return one_shot_work(s);
    case Pattern::Ring: return ring_work(request, s, halves);
    case Pattern::Tree: return order != FixedOrder::None ? ordered_tree_work(request, s) : tree_work(request, s);
    case Pattern::Doubling: return doubling_work(request, s);
    case Pattern::HalvingDoubling: return halving_doubling_work(s);
    case Pattern::Hierarchical: return hierarchical_work(request, s, halves);
    case Pattern::Multilevel: return multilevel_work(request, s, halves);
    case Pattern::Cables: return cables_work(request, s, halves);
    case Pattern::RailRings: return rail_rings_work(request, s, halves);
    case Pattern::HierarchicalMesh: return hm_work(request, s, halves);
    case Pattern::Direct:
    case Pattern::Pairwise: break;
  }
  Work w = direct_work(request, s, halves);
  if (pattern == Pattern::Pairwise && !s.many_hosts) w.shm_steps += 1;  // rounds gain nothing without a link to share
  return w;
}

double seconds(const Work& work, bool many_hosts, const CostConstants& costs) {
  const double per_message = many_hosts ? costs.net_message : costs.shm_message;
  double total = work.shm_steps * costs.shm_step + work.net_steps * costs.net_step + work.messages * per_message +
                 work.moved * costs.shm_byte;
  const double lost = work.senders > 1 ? 1 + costs.net_incast : 1;
  if (many_hosts) total += work.net_bytes / work.rails * costs.net_byte * lost;
  return total;
}

// About the most that a rank has with other hosts.
double far_connections_of(Pattern pattern, const RequestShape& request) {
  const Shape s = shape_of(request);
  const double own_rails = std::ceil(s.host_nics / s.locals);
  switch (pattern) {
    case Pattern::OneShot: return 2 * (s.n - s.locals);
    case Pattern::Direct:
    case Pattern::Pairwise: return 2 * (s.n - s.locals) * s.rails;
    case Pattern::Ring: return 2 * s.rails;
    case Pattern::Tree: return 2 * s.host_rounds;
    case Pattern::Doubling:
    case Pattern::HalvingDoubling: return 2 * s.rounds;
    case Pattern::Hierarchical:
    case Pattern::Multilevel: return 2 * (s.hosts - 1) * own_rails;
    case Pattern::Cables: return 4 * own_rails;
    case Pattern::HierarchicalMesh:
    case Pattern::RailRings: break;
  }
  return 2 * own_rails;
}

Slicing slicing_for(Pattern pattern, const RequestShape& request, int max_blocks) {
  // Hosts of more GPUs have no room for slots of the full length.
  const uint32_t slot_bytes = kGpuNetworkSlotBytes / (request.topology.ranks_per_host > 4 ? 2 : 1);
  return slicing_of(static_cast<int>(far_connections_of(pattern, request)), slot_bytes, max_blocks);
}

// The slices of a plan drift apart, so the NICs, the TBs and the proxy work at the same time.
double seconds_on_gpus(const Work& work, double slices, const GpuProfile& gpu, const CostConstants& costs) {
  const GpuMachine machine = gpu_machine(gpu);
  const double lost = work.senders > 1 ? 1 + costs.net_incast : 1;
  const double on_nics = work.net_bytes / work.rails / machine.nic_rate * lost;
  // `moved` counts a byte at both of its ends.
  const double in_blocks = work.moved / 2 / std::min(machine.link_rate, slices * machine.block_peer_rate);
  return machine.launch + work.shm_steps * (machine.flight + machine.round_trip) + work.net_steps * machine.net_step +
         work.messages * machine.l2_load + std::max(on_nics, in_blocks) + std::min(on_nics, in_blocks) / slices;
}

double predict(Pattern pattern, const RequestShape& request, FixedOrder order, const CostConstants& costs) {
  const bool ordered = order != FixedOrder::None;
  const TopologySummary& t = request.topology;
  if (!t.gpu.present) return seconds(work_of(pattern, request, order), t.hosts > 1, costs);
  if (t.hosts == 1) return built_in_seconds(pattern, ordered, request.collective, request.bytes, t.ranks, t.gpu);
  return seconds_on_gpus(work_of(pattern, request, order), slicing_for(pattern, request, t.gpu.max_blocks).slices,
                         t.gpu, costs);
}

std::string in_microseconds(double score) {
  char text[48];
  std::snprintf(text, sizeof text, "predicted %.3g us", score * 1e6);
  return text;
}

// Longest Fold that engines take (engines/host/execution/execution.cc).
constexpr int kMaxFolded = 64;

// The most values that a rank folds at once.
int fold_width(Pattern pattern, const RequestShape& request) {
  const TopologySummary& t = request.topology;
  if (!is_reducing(request.collective)) return 1;
  if (pattern == Pattern::OneShot || pattern == Pattern::Direct) return t.ranks;
  if (pattern == Pattern::Hierarchical) return std::max(t.hosts, t.ranks_per_host);
  if (pattern == Pattern::RailRings) return t.ranks_per_host + (t.hosts > 1 ? 1 : 0);
  // The ranks of a host and its neighbours.
  if (pattern == Pattern::Cables)
    return t.hosts - 1 + (t.ranks_per_host > 0 ? t.ranks_per_host : t.ranks - t.hosts + 1);
  return pattern == Pattern::HierarchicalMesh ? t.ranks_per_host : 2;
}

// Every rank builds all transfers of an algorithm that is not separable. With a chunk for each rank these are
// ranks * ranks, which takes seconds and gigabytes at 2,048 ranks.
constexpr int kMaxRanksForAllPairs = 128;

bool too_large_to_build(Pattern pattern, const RequestShape& request, const Forced& forced) {
  const Collective collective = request.collective;
  if (request.topology.ranks <= kMaxRanksForAllPairs || request.topology.hosts == 1 || pattern == Pattern::Cables ||
      is_rooted(collective) || collective == Collective::AllToAll || !forced.allows(collective, "multilevel")) {
    return false;
  }
  const bool one_chunk =
      pattern == Pattern::Tree || (pattern == Pattern::Doubling && collective == Collective::AllReduce);
  return !one_chunk && pattern != Pattern::Multilevel && pattern != Pattern::RailRings;
}

bool allows_only_special_ones(Collective collective, const Forced& forced) {
  return std::ranges::none_of(built_ins(), [&](const BuiltIn& entry) {
    return entry.pattern != Pattern::Multilevel && entry.pattern != Pattern::Cables &&
           entry.pattern != Pattern::RailRings && entry.makes(collective) && forced.allows(collective, entry.name);
  });
}

// Elsewhere the other algorithms do as well as these two; THESEUS_ALGO can still ask for them.
bool is_for_rail_rings(const RequestShape& request, const Forced& forced) {
  return allows_only_special_ones(request.collective, forced) ||
         (request.topology.gpu.present && request.topology.hosts > 1);
}

bool is_for_multilevel(const RequestShape& request, const Forced& forced) {
  return allows_only_special_ones(request.collective, forced) ||
         (request.topology.ranks > kMaxFolded && request.topology.hosts > 1 && !is_rooted(request.collective) &&
          request.collective != Collective::AllToAll);
}

// The other algorithms would send over the management network of cabled hosts. Behind a switch, `cables` gains nothing.
void follow_cabling(const RequestShape& request, std::vector<Candidate>& candidates) {
  const bool cabled = request.topology.cabled;
  const auto fits = [cabled](const Candidate& each) { return (each.algorithm == kCablesAlgorithm) == cabled; };
  if (std::ranges::none_of(candidates, [&](const Candidate& each) { return each.usable && fits(each); })) return;
  for (Candidate& candidate : candidates) {
    if (!candidate.usable || fits(candidate)) continue;
    candidate.score = 0;
    candidate.usable = false;
    candidate.reason = cabled ? "does not follow the cables between these hosts"
                              : "is chosen only for hosts that are cabled to each other with no switch";
  }
}

// Null: it can be used.
const char* obstacle_to(const BuiltIn& entry, const RequestShape& request, const Forced& forced, FixedOrder order) {
  if (!keeps_fixed_order(entry, order, request.collective, request.topology)) {
    return "does not add in the order of THESEUS_DETERMINISTIC on these hosts";
  }
  if (!forced.allows(request.collective, entry.name)) return "ruled out by THESEUS_ALGO";
  if (fold_width(entry.pattern, request) > kMaxFolded)
    return "folds the values of more than 64 ranks at once, which engines cannot";
  if (too_large_to_build(entry.pattern, request, forced)) return "takes too long to build for more than 128 ranks";
  if (order == FixedOrder::None && entry.pattern == Pattern::Multilevel && !is_for_multilevel(request, forced)) {
    return "is chosen only for AllReduce, AllGather and ReduceScatter of more than 64 ranks on several hosts";
  }
  if (entry.pattern == Pattern::RailRings && !is_for_rail_rings(request, forced))
    return "is chosen only for GPUs on several hosts";
  return entry.needs_even_hosts && request.topology.ranks_per_host == 0 ? "needs the same number of ranks on every host"
                                                                        : nullptr;
}

std::vector<Candidate> rate(const RequestShape& request, const Forced& forced, const CostConstants& costs) {
  const FixedOrder order = is_reducing(request.collective) ? forced.fixed_order : FixedOrder::None;
  std::vector<Candidate> candidates;
  for (const BuiltIn& entry : built_ins()) {
    if (!entry.makes(request.collective)) continue;
    if (const char* const obstacle = obstacle_to(entry, request, forced, order)) {
      candidates.push_back({entry.name, false, 0, obstacle});
      continue;
    }
    const double score = predict(entry.pattern, request, order, costs);
    const bool on_far_gpus = request.topology.gpu.present && request.topology.hosts > 1;
    candidates.push_back({entry.name, true, score, in_microseconds(score),
                          on_far_gpus && !slicing_for(entry.pattern, request, 2).long_slots});
  }
  follow_cabling(request, candidates);
  return candidates;
}

const Candidate* best_of(const std::vector<Candidate>& candidates) {
  const Candidate* best = nullptr;
  for (const Candidate& candidate : candidates) {
    if (candidate.usable && (best == nullptr || candidate.score < best->score)) best = &candidate;
  }
  return best;
}

}  // namespace

Choice choose(const RequestShape& request, const Forced& forced, const CostConstants& costs) {
  Choice choice;
  choice.candidates = rate(request, forced, costs);
  std::string note;
  const Candidate* best = best_of(choice.candidates);
  if (best == nullptr) {
    note = "; THESEUS_ALGO leaves none that can be used here, so it was set aside";
    choice.candidates = rate(request, {.lists = {}, .fixed_order = forced.fixed_order}, costs);
    choice.forced_set_aside = true;
    best = best_of(choice.candidates);
  }
  if (best == nullptr) {
    choice.reason = std::string(name_of(request.collective)) + " runs as point-to-point calls";
    return choice;
  }
  choice.algorithm = best->algorithm;
  choice.reason = "cheapest of those usable: " + best->reason + note;
  return choice;
}

}  // namespace theseus
