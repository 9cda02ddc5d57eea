#include "nccl_api/fallback/argument_copies.h"

#include <cstring>
#include <deque>
#include <vector>

#include "runtime/communicator.h"

namespace theseus::nccl_api {
namespace {

template <class Node>
void copy_list(Node*& head, std::deque<Node>& nodes) {
  for (Node** link = &head; *link != nullptr; link = &(*link)->next) *link = &nodes.emplace_back(**link);
}

}  // namespace

std::shared_ptr<void> copy_arguments(int& count, ncclWaitSignalDesc_t*& signals, ncclComm_t&, cudaStream_t&) {
  if (group_depth() == 0 || signals == nullptr || count <= 0) return nullptr;
  auto copy = std::make_shared<std::vector<ncclWaitSignalDesc_t>>(signals, signals + count);
  signals = copy->data();
  return copy;
}

// The struct of NCCL 2.28 has no magic number, and that of a later release than ours has unknown members. Neither is
// copied.
std::shared_ptr<void> copy_arguments(ncclComm_t&, const ncclDevCommRequirements_t*& requirements, ncclDevComm_t*&) {
  if (group_depth() == 0 || requirements == nullptr || requirements->magic != NCCL_API_MAGIC ||
      requirements->size > sizeof *requirements) {
    return nullptr;
  }
  struct Copy {
    ncclDevCommRequirements_t head{};
    std::deque<ncclDevResourceRequirements_t> resources;
    std::deque<ncclTeamRequirements_t> teams;
    std::vector<int> peers;
  };
  auto copy = std::make_shared<Copy>();
  ncclDevCommRequirements_t& head = copy->head;
  std::memcpy(&head, requirements, requirements->size);
  copy_list(head.resourceRequirementsList, copy->resources);
  copy_list(head.teamRequirementsList, copy->teams);
  if (head.ginCustomArray != nullptr && head.ginCustomArrayCount > 0) {
    copy->peers.assign(head.ginCustomArray, head.ginCustomArray + head.ginCustomArrayCount);
    head.ginCustomArray = copy->peers.data();
  }
  requirements = &head;
  return copy;
}

}  // namespace theseus::nccl_api
