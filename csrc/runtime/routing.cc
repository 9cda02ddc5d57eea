#include "runtime/routing.h"

#include <algorithm>

#include "drivers/cuda/real/program_gpus.h"
#include "runtime/describe_self.h"
#include "runtime/impl.h"
#include "schedule/places.h"

namespace theseus {
namespace {

// The buffers that this rank's part of a call uses; null: none.
struct UsedBuffers {
  const void* send;
  const void* recv;
  void* stream;
};

bool is_gpu_memory(const cuda::PointerInfo& info) {
  return info.kind == cuda::PointerKind::Device || info.kind == cuda::PointerKind::Managed;
}

// A communicator that offers its GPU learns its library when it joins.
Result<GpuLibrary> library_of(Communicator::Impl& impl) {
  if (impl.state.phase() == Phase::Joining) {
    if (!offers_gpu(impl.config)) return GpuLibrary::None;
    THESEUS_TRY(impl.queue.drain());
    THESEUS_TRY(impl.state.usable());
  }
  return impl.team.library;
}

// Memory that a graph allocates is unknown to the driver until the graph runs, and nothing else can be captured.
bool is_being_captured(const Communicator::Impl& impl, void* stream) {
  if (stream == nullptr) return false;
  const Result<cuda::Capture> capture =
      (*cuda::driver())->capture(impl.config.device, static_cast<cuda::Stream>(stream));
  return capture.ok() && capture->state != cuda::Capture::State::None;
}

Result<Destination> to_gpu(Communicator::Impl& impl, GpuLibrary library, int device) {
  impl.last_on_gpu.store(true, std::memory_order_relaxed);
  if (library != GpuLibrary::None) return Destination{&impl, true};
  const Result<Communicator::Impl*> companion = impl.gpu_companion(std::max(device, 0));
  if (!companion.ok()) return companion.status();
  return Destination{*companion, true};
}

Destination to_host(Communicator::Impl& impl, GpuLibrary library) {
  impl.last_on_gpu.store(false, std::memory_order_relaxed);
  return {has_kernels(library) ? &Communicator::Impl::of(*impl.companion.load()) : &impl};
}

Result<Destination> route_by_buffers(Communicator::Impl& impl, GpuLibrary library, const UsedBuffers& buffers) {
  const cuda::ProgramsGpus& gpus = cuda::ProgramsGpus::get();
  const cuda::PointerInfo first = gpus.locate(buffers.send != nullptr ? buffers.send : buffers.recv);
  const bool two = buffers.send != nullptr && buffers.recv != nullptr && buffers.send != buffers.recv;
  const cuda::PointerInfo second = two ? gpus.locate(buffers.recv) : first;
  const auto either = [&](cuda::PointerKind kind) { return first.kind == kind || second.kind == kind; };
  const bool on_gpu = is_gpu_memory(first) || is_gpu_memory(second);
  const int device = is_gpu_memory(first) ? first.ordinal : second.ordinal;
  if (on_gpu && !either(cuda::PointerKind::Unregistered)) return to_gpu(impl, library, device);
  if (library != GpuLibrary::None && is_being_captured(impl, buffers.stream)) return to_gpu(impl, library, device);
  if (either(cuda::PointerKind::Device)) {
    return Status::argument(std::string(is_gpu_memory(first) ? "recvbuff" : "sendbuff") +
                            " is pageable host memory, but the call's other buffer is on a GPU");
  }
  // Copies from the GPU may still be filling pinned memory, and a call on the host runs at once.
  if (library != GpuLibrary::None && either(cuda::PointerKind::Pinned)) {
    THESEUS_TRY((*cuda::driver())->synchronize(impl.config.device, static_cast<cuda::Stream>(buffers.stream)));
  }
  return to_host(impl, library);
}

// The pointers of an empty call say nothing, and may differ in kind between its ranks.
Result<Destination> route_call(Communicator::Impl& impl, size_t count, const UsedBuffers& buffers) {
  const Result<GpuLibrary> library = library_of(impl);
  if (!library.ok()) return library.status();
  if (count == 0) return Destination{.impl = &impl, .empty = *library != GpuLibrary::None};
  return route_by_buffers(impl, *library, buffers);
}

}  // namespace

Result<Destination> destination_of(Communicator::Impl& impl, const CollectiveCall& call) {
  const BufferShape shape = buffer_shape(call.collective, impl.team.ranks, call.root, impl.team.rank);
  return route_call(
      impl, call.count,
      {shape.input_blocks > 0 ? call.send : nullptr, shape.output_blocks > 0 ? call.recv : nullptr, call.stream});
}

Result<Destination> destination_of(Communicator::Impl& impl, const PointToPointCall& call) {
  return route_call(impl, call.count, {call.data, nullptr, call.stream});
}

// Other ranks may move data although this one does not, so the call must run somewhere.
Result<Destination> destination_of(Communicator::Impl& impl, const AllToAllVCall& call) {
  const Result<GpuLibrary> library = library_of(impl);
  if (!library.ok()) return library.status();
  const Result<CheckedAllToAllV> checked = check_arguments(call, impl.team.ranks);
  if (!checked.ok()) return checked.status();
  const bool moves = checked->sent > 0 || checked->received > 0;
  const UsedBuffers used{checked->sent > 0 || !moves ? call.send : nullptr,
                         checked->received > 0 || !moves ? call.recv : nullptr, call.stream};
  if (used.send != nullptr || used.recv != nullptr) return route_by_buffers(impl, *library, used);
  if (!impl.last_on_gpu.load(std::memory_order_relaxed)) return to_host(impl, *library);
  return to_gpu(impl, *library, impl.config.device);
}

}  // namespace theseus
