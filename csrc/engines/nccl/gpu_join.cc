#include "engines/nccl/gpu_join.h"

#include <algorithm>

namespace theseus {

bool shares_process(const Team& team) {
  if (team.peers.empty()) return false;
  return std::ranges::count(team.peers, team.peers[static_cast<size_t>(team.rank)].process, &Peer::process) > 1;
}

GpuJoin::GpuJoin(Team& team, std::vector<Peer>& peers, std::unique_ptr<RealComm> derived, const std::string& need)
    : team_(team), peers_(peers), choice_(choose_library(peers, need)), real_(std::move(derived)) {}

Result<std::unique_ptr<RealComm>> GpuJoin::start(RankControl& control, const NcclJoin& join, const Deadline& deadline) {
  if (choice_.library == GpuLibrary::None && !choice_.why.empty()) {
    team_.gpu_failure =
        Status::usage(describe(choice_, 0, false) + ". Theseus's kernels run once that check has passed");
  }
  control.fail_open(has_nccl(choice_.library));
  if (has_kernels(choice_.library)) {
    // The job may not find the NVRTC that `theseus check` found.
    const Status compiles = first_failure(control, (*cuda::driver())->compiler().status(), deadline);
    THESEUS_TRY(note_start(control, compiles, GpuLibrary::Nccl));
  }
  if (has_nccl(choice_.library)) {
    bool unavailable = false;
    Result<std::unique_ptr<RealComm>> joined = join_real_nccl(control, join, std::move(real_), deadline, unavailable);
    THESEUS_TRY(note_start(control, joined.status(), GpuLibrary::Ours));
    if (joined.ok()) real_ = std::move(*joined);
  }
  if (!has_nccl(choice_.library)) real_ = nullptr;
  control.fail_open(has_nccl(choice_.library));
  apply_choice(choice_, team_, peers_);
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

void apply_choice(const LibraryChoice& choice, Team& team, std::vector<Peer>& peers) {
  team.library = choice.library;
  team.library_reason = choice.why;
  const bool kernels = has_kernels(choice.library);
  const bool tunes = kernels && std::ranges::all_of(peers, [](const Peer& peer) { return peer.offer.tunes; });
  if (choice.library != GpuLibrary::None) announce(choice, peers, team.rank, tunes);
  for (Peer& peer : peers) {
    if (!peer.offer.made) continue;
    for (Attachment& port : peer.rdma.ports) port.near &= choice.library != GpuLibrary::None;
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
