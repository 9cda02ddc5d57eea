#include "engines/nccl/network/choice.h"

#include <algorithm>
#include <atomic>

#include "base/notice.h"
#include "base/wire.h"
#include "drivers/nccl/launcher_rank.h"
#include "drivers/nccl/plugin_library.h"
#include "engines/nccl/library_choice.h"
#include "engines/nccl/nccl_config.h"
#include "engines/nccl/network/check.h"
#include "engines/nccl/network/process_network.h"

namespace theseus {
namespace {

// The choices that communicators of this process have told the user.
constexpr uint8_t kToldOfPlugin = 1, kToldOfNccl = 2;
std::atomic<uint8_t> told_networks{0};

struct NetworkOffer {
  std::string network;   // NetSurvey's
  std::string obstacle;  // empty: the rank can use the plugin
  uint8_t told = 0;
};

// What all ranks offer together.
Result<NetworkOffer> common_offer(RankControl& control, const Team& team, const NetworkOffer& own,
                                  const Deadline& deadline) {
  if (team.ranks == 1) return own;
  const Result<std::vector<std::string>> all =
      control.exchange(WireWriter().text(own.network).text(own.obstacle).number(own.told).take(), deadline);
  if (!all.ok()) return all.status();
  NetworkOffer common;
  for (size_t rank = 0; rank < all->size(); ++rank) {
    WireReader in((*all)[rank]);
    NetworkOffer offer{in.text(), in.text(), in.number<uint8_t>()};
    if (!in.at_end()) return Status::usage("rank " + std::to_string(rank) + " runs another release of Theseus");
    common.told |= offer.told;
    if (rank == 0) common.network = offer.network;
    if (offer.obstacle.empty() && offer.network != common.network) {
      offer.obstacle = "the network is " + offer.network + ", and for rank 0 it is " + common.network;
    }
    if (common.obstacle.empty() && !offer.obstacle.empty()) {
      const bool names_a_rank = offer.obstacle.find("for rank ") != std::string::npos && offer.network.empty();
      common.obstacle =
          names_a_rank ? offer.obstacle : "for " + rank_and_host(team.peers, rank) + ", " + offer.obstacle;
    }
  }
  return common;
}

Result<cuda::DeviceInfo> real_gpu_of(const RealComm::Place& place) {
  const Result<cuda::Driver*> driver = cuda::driver();
  if (!driver.ok()) return driver.status();
  if (place.device < 0 || *driver == nullptr || (*driver)->emulated()) {
    return Status::usage("Theseus does not know the GPU (select it first, and leave THESEUS_DEVICE unset)");
  }
  return (*driver)->device_info(place.device);
}

void tell_network(const Team& team, const CheckMessage& outcome, uint8_t told) {
  const bool passed = outcome.kind == CheckMessage::Kind::Passed;
  const uint8_t bit = passed ? kToldOfPlugin : kToldOfNccl;
  told_networks |= bit;
  if (team.rank != 0 || (told & bit) != 0) return;
  tell_user(passed ? "the net plugin carries the traffic between hosts, since it has passed its check" + outcome.text
                   : "traffic between hosts stays on NCCL's transport, without healing, because " + outcome.text);
}

}  // namespace

Result<RealComm::Network> choose_network(RankControl& control, const Team& team, const RealComm::Place& place,
                                         const Deadline& deadline) {
  ProcessNetwork& process = ProcessNetwork::get();
  const bool spans_hosts = std::ranges::count(host_numbers(team.peers), 1) > 0;
  const Result<nccl::NetSurvey> survey =
      process.begin(team.id, spans_hosts || nccl::launcher_may_span_hosts(team.ranks));
  const Result<cuda::DeviceInfo> gpu = survey.ok() ? real_gpu_of(place) : survey.status();
  NetworkOffer own{survey.ok() ? survey->network : "", gpu.status().message(), told_networks};
  // NCCL_NET overrules the program.
  const std::string named = nccl::setting_of_nccl("NCCL_NET").empty() ? network_in(place.config) : "";
  if (gpu.ok() && !named.empty() && !nccl::is_word(named, own.network.c_str())) own.obstacle = "netName is " + named;

  const Result<NetworkOffer> common = common_offer(control, team, own, deadline);
  Result<CheckMessage> outcome = CheckMessage{CheckMessage::Kind::Failed, common.ok() ? common->obstacle : ""};
  if (common.ok() && common->obstacle.empty() && spans_hosts) {
    outcome = check_net_plugin(control, team, *gpu, *survey, deadline);
  }
  // NCCL may use the network inside a host too, and a wrapper cannot tell the communicators apart.
  const bool is_final = spans_hosts || (survey.ok() && survey->wraps && team.ranks > 1);
  RealComm::Network network =
      outcome.ok() && outcome->kind == CheckMessage::Kind::Passed
          ? process.with_plugin(team.id)
          : process.without_plugin(team.id, outcome.ok() && is_final ? outcome->text : "", named);
  THESEUS_TRY(common.status());
  THESEUS_TRY(outcome.status());
  if (spans_hosts && !process.is_named_by_user()) tell_network(team, *outcome, common->told);
  return network;
}

}  // namespace theseus
