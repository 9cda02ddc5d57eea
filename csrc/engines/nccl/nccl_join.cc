#include "engines/nccl/nccl_join.h"

#include <cstdlib>

#include "base/log.h"
#include "engines/nccl/network/choice.h"
#include "engines/nccl/network/process_network.h"
#include "engines/nccl/offer.h"

namespace theseus {
namespace {

NcclOffer own_offer(bool derived, bool with_id) {
  const Result<nccl::Library>& library = nccl::Library::get();
  if (!library.ok()) return {library.status()};
  // This library has read the variable and listens at that address, where NCCL would otherwise listen too.
  unsetenv("NCCL_COMM_ID");
  const Result<std::string> id = with_id ? RealComm::create_id() : std::string();
  return {id.status(), library->version(), derived, id.ok() ? *id : ""};
}

Result<NcclOffer> agree_on(RankControl& control, const NcclOffer& own, const Deadline& deadline, bool& unavailable) {
  const Result<std::vector<std::string>> offers = control.exchange(encode(own), deadline);
  if (!offers.ok()) return offers.status();
  Result<NcclOffer> agreed = agreed_offer(*offers);
  unavailable = !agreed.ok();
  return agreed;
}

Result<std::unique_ptr<RealComm>> create_on_all(RankControl& control, const NcclJoin& join,
                                                const RealComm::Network& network, const Deadline& deadline,
                                                bool& unavailable) {
  RealComm::Place place = join.place;
  place.network = network;
  const Result<NcclOffer> agreed =
      agree_on(control, own_offer(/*derived=*/false, place.rank == 0), deadline, unavailable);
  if (!agreed.ok()) return agreed.status();
  THESEUS_INFO(kLogInit, "rank %d joins NCCL %s, %s", place.rank, nccl::version_text(agreed->version).c_str(),
               nccl::Library::get()->path().c_str());
  Result<std::unique_ptr<RealComm>> joined = RealComm::join(agreed->id, join.add_class(place), deadline);
  // The other ranks may be waiting for this one inside NCCL, and then never come here.
  constexpr double kPatienceSeconds = 30;
  const Status all =
      first_failure(control, joined.status(), joined.ok() ? deadline : deadline.at_most(kPatienceSeconds));
  if (all.ok() || (!joined.ok() && !control.check_alive().ok())) return joined;
  return all;
}

}  // namespace

Status first_failure(RankControl& control, const Status& own, const Deadline& deadline) {
  const Result<std::vector<std::string>> all = control.exchange(encode_outcome(own), deadline);
  if (!all.ok()) return all.status();
  for (size_t rank = 0; rank < all->size(); ++rank) {
    const Status status = decode_outcome((*all)[rank]);
    if (!status.ok()) return {status.code(), "rank " + std::to_string(rank) + " reports: " + status.message()};
  }
  return {};
}

Result<std::unique_ptr<RealComm>> join_real_nccl(RankControl& control, const NcclJoin& join,
                                                 std::unique_ptr<RealComm> derived, const Deadline& deadline,
                                                 bool& unavailable) {
  const RealComm::Place& place = join.place;
  const Result<NcclOffer> agreed =
      agree_on(control, own_offer(derived != nullptr, /*with_id=*/false), deadline, unavailable);
  if (!agreed.ok()) return agreed.status();
  if (agreed->derived && derived != nullptr) {
    derived->choose_pat_guard(place.shares_host);
    return derived;
  }
  derived = nullptr;
  // Before the id, for which some releases of NCCL load their net plugin.
  const Result<RealComm::Network> network = choose_network(control, join.team, place, deadline);
  if (!network.ok()) return network.status();
  Result<std::unique_ptr<RealComm>> joined = create_on_all(control, join, *network, deadline, unavailable);
  const Status all = joined.status();
  const bool is_refused = all.code() == Code::InvalidUsage && !unavailable && control.check_alive().ok();
  if (network->name != nccl::kPluginName || !is_refused) return joined;
  // As when the program has made a communicator of the real NCCL itself, which has fixed NCCL's list of plugins.
  ProcessNetwork::get().give_up("NCCL has refused a communicator with the net plugin (" + all.message() + ")");
  return join_real_nccl(control, join, nullptr, deadline, unavailable);
}

Status join_for_gin(RankControl& control, const NcclJoin& join, RealComm& comm, const Deadline& deadline) {
  bool unavailable = false;
  Result<std::unique_ptr<RealComm>> second =
      create_on_all(control, join, {comm.place().network.with_gin}, deadline, unavailable);
  if (second.ok()) comm.add_gin(std::move(*second));
  return second.status();
}

}  // namespace theseus
