#include "engines/nccl/nccl_relays.h"

#include "drivers/cuda/deferred_free.h"
#include "engines/request.h"

namespace theseus {
namespace {

cuda::DeferredFreeList& memory_of(const RealComm& comm) {
  return cuda::DeferredFreeList::of(**cuda::driver(), comm.place().device);
}

}  // namespace

NcclRelays::~NcclRelays() {
  if (scratch_ != nullptr) memory_of(comm_).add_memory(scratch_);
}

Status NcclRelays::prepare(size_t bytes) {
  if (scratch_ != nullptr) return {};
  const Result<void*> scratch = memory_of(comm_).allocate(bytes);
  if (!scratch.ok()) return scratch.status();
  scratch_ = *scratch;
  scratch_bytes_ = bytes;
  return {};
}

Status NcclRelays::run(const RelayProgram& program, const CheckedAllToAllV& call,
                       const std::function<Status()>& check) {
  for (size_t number = 0; number < program.groups(); ++number) {
    std::vector<RealComm::Submission> group;
    for (const RelayTransfer& each : program.group(number)) {
      char* const data = data_of(each, call, scratch_);
      group.push_back(
          {{Collective::SendRecv, each.sends, data, data, each.bytes, DataType::Uint8, 0, each.peer, call.stream}, {}});
    }
    THESEUS_TRY(comm_.submit_group(group, check));
  }
  return {};
}

}  // namespace theseus
