#include "engines/nccl/gpu_join.h"

#include <algorithm>

#include "base/env.h"
#include "engines/nccl/nccl_join.h"

namespace theseus {

bool shares_process(const Team& team) {
  if (team.peers.empty()) return false;
  return std::ranges::count(team.peers, team.peers[static_cast<size_t>(team.rank)].process, &Peer::process) > 1;
}

GpuJoin::GpuJoin(Team& team, std::vector<Peer>& peers, std::unique_ptr<RealComm> derived)
    : team_(team),
      peers_(peers),
      choice_(choose_library(peers, settings::deterministic() != "0")),
      real_(std::move(derived)) {}

Result<std::unique_ptr<RealComm>> GpuJoin::start(RankControl& control, const RealComm::Place& place,
                                                 const Deadline& deadline) {
  if (has_kernels(choice_.library)) {
    // The job may not find the NVRTC that `theseus check` found.
    const Status compiles = first_failure(control, (*cuda::driver())->compiler().status(), deadline);
    THESEUS_TRY(note_start(control, compiles, GpuLibrary::Nccl));
  }
  if (has_nccl(choice_.library)) {
    bool unavailable = false;
    Result<std::unique_ptr<RealComm>> joined = join_real_nccl(control, place, std::move(real_), deadline, unavailable);
    THESEUS_TRY(note_start(control, joined.status(), GpuLibrary::Ours));
    if (joined.ok()) real_ = std::move(*joined);
  }
  if (!has_nccl(choice_.library)) real_ = nullptr;
  apply();
  if (choice_.library == GpuLibrary::Nccl) real_->show_activity(**cuda::driver(), shares_process(team_));
  return std::move(real_);
}

Status GpuJoin::note_start(RankControl& control, const Status& outcome, GpuLibrary other) {
  if (outcome.ok() || !control.check_alive().ok()) return outcome;
  const std::string& why = outcome.message();
  if (choice_.library == GpuLibrary::Both) {
    choice_ = {other, why};
  } else {
    team_.gpu_failure = cuda::cuda_error("this communicator cannot work on GPU memory: " + why +
                                         ". That library was chosen because " + choice_.why);
    choice_ = {};
  }
  return {};
}

void GpuJoin::apply() {
  team_.library = choice_.library;
  const bool kernels = has_kernels(choice_.library);
  const bool tunes = kernels && std::ranges::all_of(peers_, [](const Peer& peer) { return peer.offer.tunes; });
  if (choice_.library != GpuLibrary::None) announce(choice_, peers_, team_.rank, tunes);
  team_.tunes = team_.tunes || tunes;
  for (Peer& peer : peers_) {
    peer.adapts = peer.adapts || tunes;
    if (!peer.offer.made) continue;
    for (Attachment& port : peer.rdma.ports) port.near &= choice_.library != GpuLibrary::None;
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
