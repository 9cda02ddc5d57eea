#include "engines/plans/engine_rules.h"

#include <strings.h>

#include <set>
#include <sstream>
#include <string>
#include <utility>

#include "base/collective_name.h"
#include "base/notice.h"
#include "base/settings/file.h"
#include "schedule/places.h"

namespace theseus {
namespace {

constexpr Operations only(Collective collective) { return 1U << static_cast<int>(collective); }

constexpr Operations kReductions =
    only(Collective::AllReduce) | only(Collective::ReduceScatter) | only(Collective::Reduce);
constexpr Operations kForwardable = kReductions | only(Collective::AllGather) | only(Collective::Broadcast) |
                                    only(Collective::AllToAll) | only(Collective::Gather) | only(Collective::Scatter) |
                                    only(Collective::SendRecv);

Operations operations_named(const std::string& word) {
  if (strcasecmp(word.c_str(), "all") == 0) return kForwardable;
  const std::optional<Collective> named = collective_named(word);
  if (named.has_value() && contains(kForwardable, *named)) return only(*named);
  warn_of_setting_once("THESEUS_FALLBACK: '" + word +
                       "' is not an operation: expected e.g. AllReduce, SendRecv or all");
  return 0;
}

}  // namespace

Operations fallback_operations(const CommSettings& settings) {
  Operations operations = 0;
  std::istringstream words(settings.fallback());
  for (std::string word; std::getline(words, word, ',');) {
    if (!trimmed(word).empty()) operations |= operations_named(trimmed(word));
  }
  if (settings.deterministic() == "0" || (operations & kReductions) == 0) return operations;
  warn_of_setting_once(
      "THESEUS_FALLBACK is ignored for reductions: the real NCCL does not add in the order of THESEUS_DETERMINISTIC");
  return operations & ~kReductions;
}

Operations network_operations(bool is_deterministic) {
  return is_deterministic ? kForwardable & ~kReductions : kForwardable;
}

bool has_shared_process(const Team& team) {
  std::set<std::pair<uint64_t, uint64_t>> processes;
  for (const Peer& peer : team.peers) processes.emplace(peer.process.high, peer.process.low);
  return processes.size() < team.peers.size();
}

Result<bool> EngineRules::needs_nccl(const CheckedCollective& collective) const {
  const CollectiveCall& call = collective.call;
  const bool forwarded_here = forwards(call.collective, call.on_gpu);
  if (!call.on_gpu && !forwarded_here) return false;
  const bool needs_plan = call.plan != 0 || (is_reducing(call.collective) && is_deterministic);
  if (call.on_gpu && library == GpuLibrary::Nccl) {
    if (!needs_plan) return true;
    return Status::usage(std::string(call.plan != 0 ? "a loaded plan" : "a reduction under THESEUS_DETERMINISTIC") +
                         " needs Theseus's kernels, but this communicator's GPU calls run on the real NCCL because " +
                         library_reason + "; THESEUS_DEVICE=cuda uses the kernels unchecked");
  }
  if (needs_plan) return false;
  if (call.on_gpu && library == GpuLibrary::Both) return forwarded_here || collective.options.restricts;
  return forwarded_here && can_forward(call);
}

}  // namespace theseus
