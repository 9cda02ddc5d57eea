#include "engines/nccl/gpu_join.h"

#include <algorithm>
#include <cstdlib>

#include "base/env.h"

namespace theseus {

bool shares_process(const Team& team) {
  if (team.peers.empty()) return false;
  return std::ranges::count(team.peers, team.peers[static_cast<size_t>(team.rank)].process, &Peer::process) > 1;
}

GpuJoin::GpuJoin(Team& team, std::vector<Peer>& peers, std::unique_ptr<RealComm> derived)
    : team_(team),
      peers_(peers),
      choice_(choose_library(peers, settings::deterministic())),
      real_(std::move(derived)) {}

Result<std::unique_ptr<RealComm>> GpuJoin::start(RankControl& control, const RealComm::Place& place,
                                                 const Deadline& deadline) {
  if (has_kernels(choice_.library)) THESEUS_TRY(try_compiler(control, deadline));
  if (choice_.library == GpuLibrary::Nccl || choice_.library == GpuLibrary::Both) {
    THESEUS_TRY(try_real_nccl(control, place, deadline));
  }
  if (choice_.library == GpuLibrary::None || choice_.library == GpuLibrary::Ours) real_ = nullptr;
  apply();
  if (choice_.library == GpuLibrary::Nccl) real_->show_activity(**cuda::driver(), shares_process(team_));
  return std::move(real_);
}

Status GpuJoin::agree(RankControl& control, const Status& own, GpuLibrary other, const Deadline& deadline) {
  constexpr size_t kLongestMessage = 1024;
  const Result<std::vector<std::string>> all = control.exchange(own.message().substr(0, kLongestMessage), deadline);
  if (!all.ok()) return all.status();
  const auto failed = std::ranges::find_if_not(*all, &std::string::empty);
  if (failed == all->end()) return {};
  const std::string why = "rank " + std::to_string(failed - all->begin()) + " reports: " + *failed;
  if (choice_.library == GpuLibrary::Both) {
    choice_ = {other, why};
  } else {
    team_.gpu_failure = cuda::cuda_error("this communicator cannot work on GPU memory: " + why +
                                         ". That library was chosen because " + choice_.why);
    choice_ = {};
  }
  return {};
}

// The job may not find the NVRTC that `theseus check` found.
Status GpuJoin::try_compiler(RankControl& control, const Deadline& deadline) {
  return agree(control, (*cuda::driver())->compiler().status(), GpuLibrary::Nccl, deadline);
}

Status GpuJoin::try_real_nccl(RankControl& control, const RealComm::Place& place, const Deadline& deadline) {
  const Result<std::vector<std::string>> derived = control.exchange(real_ != nullptr ? "derived" : "", deadline);
  if (!derived.ok()) return derived.status();
  if (std::ranges::none_of(*derived, &std::string::empty)) return {};
  real_ = nullptr;
  // This library has read the variable and listens at that address, where NCCL would otherwise listen too.
  unsetenv("NCCL_COMM_ID");
  const Result<std::string> id = team_.rank == 0 ? RealComm::create_id() : std::string();
  const Result<std::vector<std::string>> ids = control.exchange(id.ok() ? *id : "", deadline);
  if (!ids.ok()) return ids.status();
  Status own = id.status();
  if (!ids->front().empty()) {
    Result<std::unique_ptr<RealComm>> joined = RealComm::join(ids->front(), place, deadline);
    own = joined.status();
    if (joined.ok()) real_ = std::move(*joined);
  }
  // The other ranks may be waiting for this one inside NCCL, and then never come here.
  constexpr double kPatienceSeconds = 30;
  const Status agreed = agree(control, own, GpuLibrary::Ours, own.ok() ? deadline : deadline.at_most(kPatienceSeconds));
  return agreed.ok() || own.ok() ? agreed : own;
}

void GpuJoin::apply() {
  team_.library = choice_.library;
  const bool kernels = has_kernels(choice_.library);
  const bool tunes = kernels && std::ranges::all_of(peers_, [](const Peer& peer) { return peer.offer.tunes; });
  if (choice_.library != GpuLibrary::None) announce(choice_, peers_, team_.rank, tunes);
  team_.tunes = team_.tunes || tunes;
  team_.uses_real_nccl = choice_.library == GpuLibrary::Both && all_want_real_network(peers_);
  for (Peer& peer : peers_) {
    peer.adapts = peer.adapts || tunes;
    if (!peer.offer.made) continue;
    if (kernels) {
      peer.device = "cuda";
      peer.shared_memory = peer.offer.shares_memory;
    } else {
      peer.device_uuid.clear();
      peer.gpu = {};
    }
  }
}

}  // namespace theseus
