// The host-side functions of the device API that work without device code: properties, teams, arithmetic. Once a
// communicator has a NCCL communicator (fallback/fallback.h), kernels use that one, so it answers these queries.
#include <algorithm>
#include <cstddef>
#include <cstring>
#include <map>
#include <mutex>
#include <optional>
#include <string>

#include "nccl_api/api.h"
#include "nccl_api/errors.h"
#include "nccl_api/fallback/fallback.h"
#include "nccl_api/fallback/forward.h"
#include "nccl_api/fallback/real_nccl.h"
#include "nccl_api/handles.h"

namespace theseus::nccl_api {
namespace {

// These functions return no error code, so an invalid handle gives an empty team and a message.
constexpr ncclTeam_t kEmptyTeam = {0, -1, 0};
constexpr ncclTeam_t kAlone = {1, 0, 1};

ncclTeam_t world_of(const char* function, ncclComm_t comm) {
  const Communicator* communicator = find(comm);
  if (communicator == nullptr) {
    (void)refuse_handle(function, comm);
    return kEmptyTeam;
  }
  return {communicator->ranks(), communicator->rank(), 1};
}

ncclTeam_t self_of(const char* function, ncclComm_t comm) {
  if (find(comm) != nullptr) return kAlone;
  (void)refuse_handle(function, comm);
  return kEmptyTeam;
}

// The answer of the real NCCL's communicator; nothing if there is none, or the real NCCL lacks the function.
template <auto Function, class... Arguments>
auto ask_real_nccl(ncclComm_t comm, Arguments... arguments) {
  using Answer = decltype(((*real_nccl()).*Function)(comm, arguments...));
  const Communicator* communicator = find(comm);
  const ncclComm_t real_comm = communicator == nullptr ? nullptr : real_comm_of(*communicator);
  if (real_comm == nullptr || (*real_nccl()).*Function == nullptr) return std::optional<Answer>();
  return std::optional<Answer>(((*real_nccl()).*Function)(real_comm, arguments...));
}

// ncclCommProperties_t of NCCL 2.29.2 and 2.29.3, the only releases that both tell it and can lack GIN.
struct EarlyProperties {
  size_t size;
  unsigned magic, version;
  int rank, ranks, device, nvml_device;
  bool has_device_api, has_multimem;
  uint8_t gin_type;
};

// Programs ask before their first call of the device API, which brings the communicator with GIN. The question is not
// collective, so a communicator of this rank alone answers for that one.
Result<EarlyProperties> properties_with_gin(const RealComm::Place& place, EarlyProperties asked) {
  static auto& mutex = *new std::mutex;
  static auto& by_device = *new std::map<int, EarlyProperties>;
  const std::lock_guard lock(mutex);
  if (by_device.contains(place.device)) return by_device.at(place.device);
  const Result<std::string> id = RealComm::create_id();
  THESEUS_TRY(id.status());
  const Result<std::unique_ptr<RealComm>> probe = RealComm::join(
      *id, {.device = place.device, .config = nullptr, .network = {place.network.with_gin}}, Deadline::never());
  THESEUS_TRY(probe.status());
  THESEUS_TRY(nccl::call(*real_nccl()->library, "ncclCommQueryProperties", (*probe)->handle(), &asked));
  THESEUS_TRY((*probe)->destroy());
  return by_device[place.device] = asked;
}

Status add_coming_gin(const RealComm& real, ncclCommProperties_t* props) {
  EarlyProperties told{};
  std::memcpy(&told, props, sizeof told);
  const Result<EarlyProperties> with_gin = properties_with_gin(real.place(), told);
  THESEUS_TRY(with_gin.status());
  told.gin_type = with_gin->gin_type;
  told.has_device_api |= with_gin->has_device_api && with_gin->gin_type != 0;
  std::memcpy(props, &told, sizeof told);
  return {};
}

}  // namespace

ncclTeam_t ncclTeamWorld(ncclComm_t comm) noexcept { return world_of("ncclTeamWorld", comm); }

ncclTeam_t ncclTeamRail(ncclComm_t comm) noexcept {
  const auto team = ask_real_nccl<&RealNccl::ncclTeamRail>(comm);
  return team ? *team : world_of("ncclTeamRail", comm);
}

ncclTeam_t ncclTeamLsa(ncclComm_t comm) noexcept {
  const auto team = ask_real_nccl<&RealNccl::ncclTeamLsa>(comm);
  return team ? *team : self_of("ncclTeamLsa", comm);
}

ncclTeam_t ncclTeamCft(ncclComm_t comm, ncclCftTeamMode_t mode) noexcept {
  const auto team = ask_real_nccl<&RealNccl::ncclTeamCft>(comm, mode);
  return team ? *team : self_of("ncclTeamCft", comm);
}

ncclTeam_t ncclTeamCftMultimem(ncclComm_t comm) noexcept {
  const auto team = ask_real_nccl<&RealNccl::ncclTeamCftMultimem>(comm);
  return team ? *team : self_of("ncclTeamCftMultimem", comm);
}

int ncclTeamRankToWorld(ncclComm_t comm, ncclTeam_t team, int rank) noexcept {
  return world_of("ncclTeamRankToWorld", comm).rank + (rank - team.rank) * team.stride;
}

int ncclTeamRankToLsa(ncclComm_t comm, ncclTeam_t team, int rank) noexcept {
  if (const auto found = ask_real_nccl<&RealNccl::ncclTeamRankToLsa>(comm, team, rank)) return *found;
  return self_of("ncclTeamRankToLsa", comm).rank + (rank - team.rank) * team.stride;
}

// One slot carries 8 bytes.
int ncclLLA2ACalcSlots(int maxElts, int maxEltSize) noexcept { return maxElts * ((maxEltSize + 7) / 8); }

ncclResult_t ncclCommQueryProperties(ncclComm_t comm, ncclCommProperties_t* props) noexcept {
  constexpr const char* kFunction = "ncclCommQueryProperties";
  const Communicator* communicator = find(comm);
  if (communicator == nullptr) return refuse_handle(kFunction, comm);
  if (props == nullptr) return invalid_argument(kFunction, "props is NULL");
  constexpr size_t kHead = offsetof(ncclCommProperties_t, rank);
  if (props->magic != NCCL_API_MAGIC || props->size < kHead) {
    return invalid_argument(kFunction, "props was not initialised: start from NCCL_COMM_PROPERTIES_INITIALIZER");
  }
  if (real_comm_of(*communicator) != nullptr) {
    // NCCL refuses a struct newer than itself, and the caller chose the struct by the version that this library
    // reports.
    const unsigned version = props->version;
    props->version = std::min(version, static_cast<unsigned>(real_nccl()->code));
    const auto result = ask_real_nccl<&RealNccl::ncclCommQueryProperties>(comm, props);
    Status status = real_status(*real_nccl(), kFunction, result.value_or(ncclSuccess));
    const RealComm& real = *communicator->real_nccl();
    if (result && status.ok() && real.lacks_gin()) status = add_coming_gin(real, props);
    props->version = version;
    if (result) return report(status);
  }
  ncclCommProperties_t filled = {};
  filled.rank = communicator->rank();
  filled.nRanks = communicator->ranks();
  filled.cudaDev = slot_of(comm)->device;
  filled.nvmlDev = -1;
  // The first use of the device API creates the NCCL communicator, which then knows the other properties.
  const RealNccl* real = communicator->on_gpu() ? real_nccl_of_gpus() : nullptr;
  filled.deviceApiSupport = real != nullptr && real->ncclDevCommCreate != nullptr;
  filled.nLsaTeams = communicator->ranks();
  filled.ginMinStride = 1;
  // Writes behind the caller's header, and only as far as the caller's version of the struct reaches.
  const size_t end = std::min(props->size, sizeof(filled));
  std::memcpy(reinterpret_cast<char*>(props) + kHead, reinterpret_cast<const char*>(&filled) + kHead, end - kHead);
  return ncclSuccess;
}

}  // namespace theseus::nccl_api
