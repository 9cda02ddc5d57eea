#include "nccl_api/fallback/comms.h"

#include <algorithm>
#include <mutex>
#include <string>
#include <thread>
#include <unordered_map>

#include "base/log.h"
#include "engines/device_driver.h"
#include "nccl_api/fallback/offer.h"
#include "nccl_api/fallback/real_nccl.h"

namespace theseus::nccl_api {
namespace {

// The fallback communicators, by the communicator that each belongs to.
struct FallbackComms {
  std::mutex mutex;
  std::unordered_map<const Communicator*, ncclComm_t> of;

  void add(const Communicator* communicator, ncclComm_t real_comm) {
    const std::lock_guard lock(mutex);
    of[communicator] = real_comm;
  }
};

FallbackComms& fallback_comms() {
  static FallbackComms* const all =
      new FallbackComms;  // never destroyed: threads may still call while the process ends
  return *all;
}

std::string own_offer(const Communicator& communicator) {
  ncclUniqueId id{};
  Status status = real_nccl().status();
  if (real_nccl().ok() && communicator.rank() == 0) {
    status = real_status(*real_nccl(), "ncclGetUniqueId", real_nccl()->ncclGetUniqueId(&id));
  }
  return encode_offer(status, real_nccl().ok() ? real_nccl()->code : 0, id);
}

Result<ncclUniqueId> agree_on_id(Communicator* communicator) {
  const Result<std::vector<std::string>> offers = communicator->exchange(own_offer(*communicator));
  if (!offers.ok()) return offers.status();
  return agreed_id(*offers);
}

// A communicator's ranks wait for each other, so those of one thread need a thread each.
std::vector<Result<ncclUniqueId>> agree_on_ids(const std::vector<Communicator*>& ranks) {
  std::vector<Result<ncclUniqueId>> ids(ranks.size(), Status::internal("no id"));
  std::vector<std::thread> threads;
  for (size_t i = 1; i < ranks.size(); ++i) threads.emplace_back([&, i] { ids[i] = agree_on_id(ranks[i]); });
  ids[0] = agree_on_id(ranks[0]);
  for (std::thread& thread : threads) thread.join();
  return ids;
}

Status join(const RealNccl& nccl, const Communicator& ours, const ncclUniqueId& id, ncclComm_t* made) {
  const OnDevice device(ours);
  THESEUS_TRY(device.status());
  return real_status(nccl, "ncclCommInitRank", nccl.ncclCommInitRank(made, ours.ranks(), id, ours.rank()));
}

// Joins in one group, since each rank would otherwise wait for the others.
Status join_together(const RealNccl& nccl, const std::vector<Communicator*>& ranks,
                     const std::vector<Result<ncclUniqueId>>& ids) {
  std::vector<ncclComm_t> made(ranks.size(), nullptr);
  Status joined = real_status(nccl, "ncclGroupStart", nccl.ncclGroupStart());
  if (!joined.ok()) return joined;
  for (size_t i = 0; joined.ok() && i < made.size(); ++i) joined = join(nccl, *ranks[i], *ids[i], &made[i]);
  const Status ended = real_status(nccl, "ncclGroupEnd", nccl.ncclGroupEnd());
  if (joined.ok()) joined = ended;
  for (size_t i = 0; i < made.size(); ++i) {
    if (joined.ok()) {
      fallback_comms().add(ranks[i], made[i]);
    } else if (made[i] != nullptr) {
      (void)nccl.ncclCommAbort(made[i]);
    }
  }
  return joined;
}

// `ranks`: this thread's ranks of one communicator.
Status create_for_ranks(const std::vector<Communicator*>& ranks, bool* unavailable) {
  const std::vector<Result<ncclUniqueId>> ids = agree_on_ids(ranks);
  for (const Result<ncclUniqueId>& id : ids) {
    if (id.ok()) continue;
    if (unavailable != nullptr) *unavailable = true;
    return id.status();
  }
  THESEUS_INFO(kLogInit, "communicator %s forwards operations to NCCL %d, %s", ranks[0]->id().to_string().c_str(),
               real_nccl()->code, real_nccl()->path.c_str());
  return join_together(*real_nccl(), ranks, ids);
}

}  // namespace

Status create_fallback_comms(const std::vector<Communicator*>& communicators, bool* unavailable) {
  std::vector<Communicator*> left = communicators;
  std::erase_if(left, [](const Communicator* each) { return fallback_comm_of(each) != nullptr; });
  while (!left.empty()) {
    // Communicators of one rank have no id that tells them apart, and no peer to wait for.
    const auto same = [first = left.front()](const Communicator* each) {
      return each == first || (first->ranks() > 1 && each->id() == first->id());
    };
    std::vector<Communicator*> ranks;
    std::copy_if(left.begin(), left.end(), std::back_inserter(ranks), same);
    std::erase_if(left, same);
    THESEUS_TRY(create_for_ranks(ranks, unavailable));
  }
  return {};
}

ncclComm_t fallback_comm_of(const Communicator* communicator) {
  if (void* const joined = communicator->real_nccl(); joined != nullptr) return static_cast<ncclComm_t>(joined);
  const std::lock_guard lock(fallback_comms().mutex);
  const auto found = fallback_comms().of.find(communicator);
  return found == fallback_comms().of.end() ? nullptr : found->second;
}

ncclComm_t take_fallback_comm(const Communicator* communicator) {
  const std::lock_guard lock(fallback_comms().mutex);
  const auto node = fallback_comms().of.extract(communicator);
  return node.empty() ? nullptr : node.mapped();
}

OnDevice::OnDevice(const Communicator& communicator) {
  if (!communicator.on_gpu()) return;
  const Result<cuda::Driver*> driver = device_driver();
  if (!driver.ok()) {
    status_ = driver.status();
    return;
  }
  const Result<int> current = (*driver)->current_device();
  if (!current.ok()) {
    status_ = current.status();
    return;
  }
  const int wanted = communicator.gpu();
  if (*current == wanted) return;
  status_ = (*driver)->set_current_device(wanted);
  if (status_.ok()) before_ = *current;
}

OnDevice::~OnDevice() {
  if (before_ < 0) return;
  if (const Result<cuda::Driver*> driver = device_driver(); driver.ok()) {
    (void)(*driver)->set_current_device(before_).ok();
  }
}

}  // namespace theseus::nccl_api
