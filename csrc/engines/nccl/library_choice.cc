#include "engines/nccl/library_choice.h"

#include <algorithm>
#include <atomic>
#include <cstdlib>
#include <map>

#include "base/env.h"
#include "base/notice.h"
#include "base/os/hanging_disk.h"
#include "drivers/nccl/library.h"
#include "drivers/nccl/plugin_library.h"
#include "engines/nccl/verdict.h"
#include "transport/rail_map.h"

namespace theseus {
namespace {

// GpuOffer::announced of this process.
std::atomic<uint8_t>& announced_libraries() {
  static std::atomic<uint8_t> bits{0};
  return bits;
}

std::atomic<bool> expects_kernels{false};

uint8_t bit_of(GpuLibrary library) { return static_cast<uint8_t>(1U << static_cast<unsigned>(library)); }

bool nccl_may_share_gpu(int release) {
  constexpr int kFirstThatMay = 23003;
  const std::string allowed = nccl::setting_of_nccl("NCCL_MULTI_RANK_GPU_ENABLE");
  return release >= kFirstThatMay && std::strtoll(allowed.c_str(), nullptr, 0) != 0;
}

// The three below are empty if there is nothing to say.
std::string shared_gpu(std::span<const Peer> peers) {
  if (std::ranges::all_of(peers, [](const Peer& peer) { return peer.offer.may_share_gpu; })) return "";
  std::map<std::pair<std::string, std::string>, size_t> users;  // by host and GPU
  for (size_t rank = 0; rank < peers.size(); ++rank) {
    const size_t first = users.try_emplace({peers[rank].host, peers[rank].device_uuid}, rank).first->second;
    if (first == rank) continue;
    return "ranks " + std::to_string(first) + " and " + std::to_string(rank) + " share a GPU, which NCCL refuses";
  }
  return "";
}

std::string missing_nccl(std::span<const Peer> peers) {
  for (size_t rank = 0; rank < peers.size(); ++rank) {
    const int version = peers[rank].offer.nccl_version;
    if (version == 0) return rank_and_host(peers, rank) + " finds no real NCCL (THESEUS_NCCL names one)";
    if (version == peers[0].offer.nccl_version) continue;
    return rank_and_host(peers, rank) + " has NCCL " + nccl::version_text(version) + " and rank 0 has " +
           nccl::version_text(peers[0].offer.nccl_version);
  }
  return "";
}

std::string missing_pass(std::span<const Peer> peers, bool only_failures = false) {
  for (size_t rank = 0; rank < peers.size(); ++rank) {
    const GpuOffer& offer = peers[rank].offer;
    if (offer.passed || (only_failures && offer.failure.empty())) continue;
    const std::string gpu = "the GPU of " + rank_and_host(peers, rank);
    return offer.failure.empty() ? "`theseus check` has not run for " + gpu
                                 : "`theseus check` failed for " + gpu + " (" + offer.failure + ")";
  }
  return "";
}

}  // namespace

std::string rank_and_host(std::span<const Peer> peers, size_t rank) {
  return "rank " + std::to_string(rank) + " on " + peers[rank].host_name;
}

GpuOffer gpu_offer(const cuda::DeviceInfo& gpu, const CommSettings& settings, bool needed, bool reads_verdict) {
  const Result<nccl::Library>& real = nccl::Library::get();
  reads_verdict |= !real.ok() || settings.tune() == "on" || settings.deterministic() != "0";
  const std::optional<CheckVerdict> verdict = reads_verdict ? unless_disk_hangs([gpu, path = verdict_path(gpu)] {
                                                                return read_verdict(gpu, path);
                                                              }).value_or(std::nullopt)
                                                            : std::nullopt;
  return {.made = true,
          .needed = needed,
          .passed = !reads_verdict || (verdict.has_value() && verdict->passed),
          .failure = verdict.has_value() ? verdict->reason : "",
          .nccl_version = real.ok() ? real->version() : 0,
          .may_share_gpu = real.ok() && nccl_may_share_gpu(real->version()),
          .tunes = settings.tune() == "on" && settings.adapt() != "off",
          .announced = announced_libraries().load()};
}

bool all_want_real_network(std::span<const Peer> peers) {
  return std::ranges::all_of(peers, &Peer::real_nccl) &&
         summary_of(topology_of({peers.begin(), peers.end()})).hosts > 1;
}

std::string setting_that_needs_kernels(std::span<const Peer> peers) {
  const auto takes_any_order = [](const Peer& peer) { return peer.wanted.deterministic == "0"; };
  return std::ranges::all_of(peers, takes_any_order) ? "" : "THESEUS_DETERMINISTIC is set";
}

LibraryChoice choose_library(std::span<const Peer> peers, const std::string& need) {
  if (!std::ranges::all_of(peers, [](const Peer& peer) { return peer.offer.made; })) return {};
  std::string no_nccl = shared_gpu(peers);
  const bool needed = std::ranges::any_of(peers, [](const Peer& peer) { return peer.offer.needed; });
  if (!no_nccl.empty() && !needed) return {};
  if (no_nccl.empty()) no_nccl = missing_nccl(peers);
  // A need can arise while the job runs, too late for a check.
  const std::string refusal = missing_pass(peers, /*only_failures=*/!need.empty());
  if (!no_nccl.empty())
    return refusal.empty() ? LibraryChoice{GpuLibrary::Ours, no_nccl}
                           : LibraryChoice{GpuLibrary::None, no_nccl + ", and " + refusal};
  if (need.empty() && !std::ranges::all_of(peers, [](const Peer& peer) { return peer.offer.tunes; })) {
    return {GpuLibrary::Nccl, "nothing has asked for Theseus's kernels, as `theseus run --tune` does"};
  }
  if (!refusal.empty()) return {GpuLibrary::Nccl, refusal};
  if (all_want_real_network(peers) && setting_that_needs_kernels(peers).empty()) {
    return {GpuLibrary::Nccl,
            "THESEUS_NET is nccl, or Theseus cannot use the RDMA devices (THESEUS_NET=verbs says why)"};
  }
  return {GpuLibrary::Both, need.empty() ? "`theseus check` has passed for every GPU, and THESEUS_TUNE is on" : need};
}

std::string describe(const LibraryChoice& choice, int nccl_version, bool tunes) {
  if (choice.library == GpuLibrary::None) return "GPU calls cannot run because " + choice.why;
  const std::string real = "NCCL " + nccl::version_text(nccl_version);
  std::string what = "Theseus's kernels";
  if (choice.library == GpuLibrary::Nccl) what = real;
  if (choice.library == GpuLibrary::Both) {
    what = tunes ? real + " or " + what + ", whichever is faster,"
                 : real + ", and on " + what + " where they are asked for,";
  }
  return "GPU calls run on " + what + " because " + choice.why;
}

void announce(const LibraryChoice& choice, std::span<const Peer> peers, int rank, bool tunes) {
  const uint8_t bit = bit_of(choice.library);
  const bool known = std::ranges::any_of(peers, [bit](const Peer& peer) { return (peer.offer.announced & bit) != 0; });
  announced_libraries() |= bit;
  if (has_kernels(choice.library)) expect_kernels();
  if (rank == 0 && !known) tell_user(describe(choice, peers[0].offer.nccl_version, tunes));
}

bool process_has_kernels() { return expects_kernels; }

void expect_kernels() { expects_kernels = true; }

}  // namespace theseus
