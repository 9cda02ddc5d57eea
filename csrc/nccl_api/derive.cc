// Creating communicators from communicators: split, shrink, grow.
#include <string>
#include <vector>

#include "nccl_api/api.h"
#include "nccl_api/config.h"
#include "nccl_api/errors.h"
#include "nccl_api/groups.h"
#include "nccl_api/handles.h"
#include "nccl_api/lifecycle.h"

namespace theseus::nccl_api {
namespace {

// The options of a derived communicator: those given, or the parent's where config is NULL.
Result<CommConfig> derived_config(const char* function, const Communicator& parent, const ncclConfig_t* config) {
  if (config == nullptr) return parent.config();
  return read_config(function, config);
}

Result<Communicator*> join_grown(const char* function, int nranks, const ncclUniqueId* id, int rank,
                                 const ncclConfig_t* config) {
  const std::string prefix = std::string(function) + ": ";
  if (id == nullptr) return Status::argument(prefix + "a new rank (comm NULL) must pass the uniqueId");
  if (nranks < 1 || rank < 0 || rank >= nranks) {
    return Status::argument(prefix + "a new rank must pass its rank, from 0 to nRanks - 1 = " +
                            std::to_string(nranks - 1) + "; it is " + std::to_string(rank));
  }
  const Result<CommConfig> options = read_config(function, config);
  if (!options.ok()) return options.status();
  return Communicator::init(from_nccl(*id), nranks, rank, *options);
}

Result<Communicator*> grow_from(const char* function, Communicator* parent, int nranks, const ncclUniqueId* id,
                                int rank, const ncclConfig_t* config) {
  const std::string prefix = std::string(function) + ": ";
  if (rank != -1) return Status::argument(prefix + "rank must be -1 where comm is given: a rank keeps its number");
  const Result<CommConfig> options = derived_config(function, *parent, config);
  if (!options.ok()) return options.status();
  const UniqueId passed = id == nullptr ? UniqueId{} : from_nccl(*id);
  return parent->grow(nranks, id == nullptr ? nullptr : &passed, &*options);
}

}  // namespace

ncclResult_t ncclCommSplit(ncclComm_t comm, int color, int key, ncclComm_t* newcomm, ncclConfig_t* config) noexcept {
  constexpr const char* kFunction = "ncclCommSplit";
  if (newcomm == nullptr) return invalid_argument(kFunction, "newcomm is NULL");
  *newcomm = nullptr;
  Communicator* parent = usable(comm);
  if (parent == nullptr) return note_group_error(refuse_handle(kFunction, comm));
  if (color < 0 && color != NCCL_SPLIT_NOCOLOR) {
    return note_group_error(invalid_argument(
        kFunction, "color is " + std::to_string(color) + ", must be 0 or more, or NCCL_SPLIT_NOCOLOR (-1)"));
  }
  const Result<CommConfig> options = derived_config(kFunction, *parent, config);
  if (!options.ok()) return note_group_error(fail(options.status()));
  return return_handle(kFunction, parent->split(color, key, &options.value()), slot_of(comm)->device, newcomm);
}

ncclResult_t ncclCommShrink(ncclComm_t comm, int* excludeRanksList, int excludeRanksCount, ncclComm_t* newcomm,
                            ncclConfig_t* config, int shrinkFlags) noexcept {
  constexpr const char* kFunction = "ncclCommShrink";
  if (newcomm == nullptr) return invalid_argument(kFunction, "newcomm is NULL");
  *newcomm = nullptr;
  Communicator* parent = usable(comm);
  if (parent == nullptr) return refuse_handle(kFunction, comm);
  if (shrinkFlags != NCCL_SHRINK_DEFAULT && shrinkFlags != NCCL_SHRINK_ABORT) {
    return invalid_argument(kFunction,
                            "shrinkFlags is " + std::to_string(shrinkFlags) + ", must be 0 or NCCL_SHRINK_ABORT");
  }
  if (excludeRanksCount < 1 || excludeRanksList == nullptr) {
    return invalid_argument(kFunction, "the list of excluded ranks is empty");
  }
  const std::vector<int> excluded(excludeRanksList, excludeRanksList + excludeRanksCount);
  for (const int rank : excluded) {
    if (rank < 0 || rank >= parent->ranks()) {
      return invalid_argument(kFunction, "excluded rank " + std::to_string(rank) +
                                             " is not a rank of the communicator (0 to " +
                                             std::to_string(parent->ranks() - 1) + ")");
    }
    if (rank == parent->rank()) {
      return invalid_argument(kFunction,
                              "rank " + std::to_string(rank) + " excludes itself: only ranks that stay call this");
    }
  }
  const Result<CommConfig> options = derived_config(kFunction, *parent, config);
  if (!options.ok()) return fail(options.status());
  const bool abort = shrinkFlags == NCCL_SHRINK_ABORT;
  return return_handle(kFunction, parent->shrink(excluded, &options.value(), abort), slot_of(comm)->device, newcomm);
}

ncclResult_t ncclCommGetUniqueId(ncclComm_t comm, ncclUniqueId* uniqueId) noexcept {
  constexpr const char* kFunction = "ncclCommGetUniqueId";
  Communicator* communicator = usable(comm);
  if (communicator == nullptr) return refuse_handle(kFunction, comm);
  if (uniqueId == nullptr) return invalid_argument(kFunction, "uniqueId is NULL");
  const Result<UniqueId> id = communicator->create_grow_id();
  if (!id.ok()) return fail(id.status());
  *uniqueId = to_nccl(id.value());
  return ncclSuccess;
}

ncclResult_t ncclCommGrow(ncclComm_t comm, int nRanks, const ncclUniqueId* uniqueId, int rank, ncclComm_t* newcomm,
                          ncclConfig_t* config) noexcept {
  constexpr const char* kFunction = "ncclCommGrow";
  if (newcomm == nullptr) return invalid_argument(kFunction, "newcomm is NULL");
  *newcomm = nullptr;
  if (comm == nullptr)
    return return_handle(kFunction, join_grown(kFunction, nRanks, uniqueId, rank, config), 0, newcomm);
  Communicator* parent = usable(comm);
  if (parent == nullptr) return refuse_handle(kFunction, comm);
  return return_handle(kFunction, grow_from(kFunction, parent, nRanks, uniqueId, rank, config), slot_of(comm)->device,
                       newcomm);
}

}  // namespace theseus::nccl_api
