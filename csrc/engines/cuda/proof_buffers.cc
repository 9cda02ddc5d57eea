#include "engines/cuda/proof_buffers.h"

#include "base/notice.h"

namespace theseus {
namespace {

// Between the input and the output, and behind that. Each begins as far from a vector's start as the job's buffer does.
constexpr size_t kProofGap = 256;

size_t misalignment_of(const void* pointer) { return reinterpret_cast<uintptr_t>(pointer) % device::kVectorBytes; }

}  // namespace

// They grow in large steps, since smaller ones cannot be freed.
Status ProofBuffers::reserve(size_t bytes) {
  if (!buffers_.empty() && buffers_.back().bytes >= bytes) return {};
  constexpr size_t kGrowth = 8;
  size_t size = Proof::kMostBytes / kGrowth / kGrowth;
  while (size < bytes) size *= kGrowth;
  Result<DeviceMemory> on_gpu = device_.allocate(2 * (size + kProofGap));
  if (!on_gpu.ok()) return on_gpu.status();
  cuda::DeferredFreeList& frees = cuda::DeferredFreeList::of(device_.driver(), device_.ordinal());
  const Result<void*> on_host = frees.allocate_pinned(size + sizeof(device::U64));
  if (!on_host.ok()) return on_host.status();
  buffers_.push_back({size, std::move(*on_gpu), {*on_host, [&frees](void* memory) { frees.add_pinned(memory); }}});
  return {};
}

std::shared_ptr<ProofBuffers::Use> ProofBuffers::use(std::shared_ptr<Proof> proof) {
  auto* const on_host = static_cast<uint8_t*>(buffers_.back().on_host.get());
  return std::make_shared<Use>(
      Use{this, std::move(proof), on_host, reinterpret_cast<device::U64*>(on_host + buffers_.back().bytes)});
}

Status ProofBuffers::enter(Use& use, bool in_place, Binding& binding, cuda::Stream stream) {
  const KnownData& data = use.proof->data;
  auto* const memory = static_cast<uint8_t*>(buffers_.back().on_gpu.get());
  uint8_t* input = memory + misalignment_of(binding.input);
  uint8_t* output = memory + buffers_.back().bytes + kProofGap + misalignment_of(binding.output);
  if (in_place) {
    const size_t own_block =
        data.input_bytes() == data.output_bytes() ? 0 : static_cast<size_t>(data.rank) * data.block_bytes();
    if (data.input_bytes() < data.output_bytes()) {
      input = output + own_block;
    } else {
      output = input + own_block;
    }
  }
  binding.input = input;
  binding.output = output;
  if (data.input_bytes() == 0) return {};
  const auto write = [](void* argument) {
    const Use& due = *static_cast<const Use*>(argument);
    due.proof->data.write_input(due.on_host);
  };
  THESEUS_TRY(device_.driver().call_host(device_.ordinal(), stream, write, &use));
  return device_.driver().copy(device_.ordinal(), input, use.on_host, data.input_bytes(), stream);
}

Status ProofBuffers::leave(Use& use, const Binding& binding, cuda::Stream stream) {
  if (const size_t bytes = use.proof->data.output_bytes(); bytes > 0) {
    THESEUS_TRY(device_.driver().copy(device_.ordinal(), use.on_host, binding.output, bytes, stream));
  }
  const auto check = [](void* argument) {
    Use& due = *static_cast<Use*>(argument);
    due.owner->compare(due);
  };
  THESEUS_TRY(device_.driver().call_host(device_.ordinal(), stream, check, &use));
  // Kernels see an abort only in a long wait, but this word before they begin.
  if (!use.proof->is_fatal) return {};
  return device_.driver().copy(device_.ordinal(), &device_.progress()->failed, use.failed, sizeof *use.failed, stream);
}

void ProofBuffers::compare(Use& use) {
  // A kernel that has given up has no result, and its communicator fails with a better reason.
  *use.failed = 1;
  if (device_.fault() != 0 || __atomic_load_n(device_.abort_word(), __ATOMIC_ACQUIRE) == device::kAborted) return;
  Proof& proof = *use.proof;
  if (proof.outcome == Proof::Outcome::Wrong) return;
  if (const std::optional<size_t> error = proof.data.find_error(use.on_host)) {
    const std::string message = proof.describe_error(*error);
    warn_user(message);
    if (proof.is_fatal) (void)control_.fail(Status::internal(message));
    proof.outcome = Proof::Outcome::Wrong;
    return;
  }
  *use.failed = 0;
  if (++use.compared == proof.in_place.size()) proof.outcome = Proof::Outcome::Right;
}

}  // namespace theseus
