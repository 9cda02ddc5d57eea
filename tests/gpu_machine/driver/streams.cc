// Streams, events, and the work on them that is no kernel.
#include <algorithm>
#include <cstring>
#include <vector>

#include "gpu_machine/driver/state.h"

namespace gpu_machine {
namespace {

using Edge = theseus::cuda::Driver::Edge;

// Of streams and events.
Table<const void*, int>& devices() {
  static auto& all = *new Table<const void*, int>;
  return all;
}

template <class Handle>
int give_on_current(const Result<Handle>& made, Handle* out) {
  if (made.ok()) devices().put(*made, current());
  return give(made, out);
}

int ready(const Result<bool>& done) { return done.ok() && !*done ? kNotReady : told(done.status()); }
Edge edge_of(unsigned flags) { return flags != 0 ? Edge::External : Edge::Plain; }

}  // namespace

int device_of(const void* handle) { return serves_real_nccl() ? devices().get(handle).value_or(current()) : current(); }

extern "C" {

int cuCtxSynchronize() {
  CUDA_TRY(check_not_capturing());
  return told(gpus().synchronize_device(current()));
}

int cuStreamCreateWithPriority(Stream* out, unsigned flags, int /*priority*/) {
  const bool blocking = (flags & 1) == 0;
  return give_on_current(blocking ? gpus().create_blocking_stream(current()) : gpus().create_stream(current()), out);
}
int cuStreamDestroy_v2(Stream stream) {
  const int device = device_of(stream);
  devices().erase(stream);
  return told(gpus().destroy_stream(device, stream));
}
int cuStreamSynchronize(Stream stream) { return told(gpus().synchronize(device_of(stream), stream)); }
int cuStreamQuery(Stream stream) { return ready(gpus().query(device_of(stream), stream)); }
int cuStreamWaitEvent(Stream stream, Event event, unsigned flags) {
  return told(gpus().wait(device_of(stream), stream, event, edge_of(flags)));
}

int cuEventCreate(Event* out, unsigned flags) {
  const bool timing = (flags & 2) == 0;
  if (timing) note("timer");
  return give_on_current(gpus().create_event(current(), timing), out);
}
int cuEventDestroy_v2(Event event) {
  const int device = device_of(event);
  devices().erase(event);
  return told(gpus().destroy_event(device, event));
}
int cuEventRecordWithFlags(Event event, Stream stream, unsigned flags) {
  return told(gpus().record(device_of(stream), event, stream, edge_of(flags)));
}
int cuEventQuery(Event event) { return ready(gpus().query(device_of(event), event)); }
int cuEventSynchronize(Event event) { return told(gpus().synchronize(device_of(event), event)); }
int cuEventElapsedTime(float* out, Event from, Event to) {
  return give(gpus().elapsed(device_of(from), from, to), out);
}

int cuMemcpyAsync(void* to, const void* from, size_t bytes, Stream stream) {
  static const uint64_t megabytes = number_from("FAKE_COPY_RATE", 0);
  if (megabytes != 0) CUDA_TRY(fake_compute(stream, bytes * 1000 / megabytes));
  const size_t first = std::min(in_one_mapping(to, bytes), in_one_mapping(from, bytes));
  CUDA_TRY(told(gpus().copy(device_of(stream), to, from, first, stream)));
  if (first == bytes) return kSuccess;
  return cuMemcpyAsync(static_cast<char*>(to) + first, static_cast<const char*>(from) + first, bytes - first, stream);
}
int fake_staged_copy(void* to, const void* from, size_t bytes, Stream stream) {
  constexpr size_t kMostStaged = 64 << 10;
  const int device = device_of(stream);
  theseus::cuda::PointerInfo target, source;
  theseus::cuda::Capture capture;
  CUDA_TRY(give(describe(to), &target));
  CUDA_TRY(give(describe(from), &source));
  CUDA_TRY(give(gpus().capture(device, stream), &capture));
  const bool uploads = target.kind == theseus::cuda::PointerKind::Device &&
                       source.kind == theseus::cuda::PointerKind::Unregistered &&
                       static_cast<char*>(to) + bytes <= static_cast<char*>(target.base) + target.bytes;
  // A graph reads the source at each launch.
  if (!uploads || bytes > kMostStaged || capture.id != 0) return cuMemcpyAsync(to, from, bytes, stream);
  const auto* const first = static_cast<const char*>(from);
  return told(gpus().enqueue(device, stream, [to, staged = std::vector(first, first + bytes)] {
    std::memcpy(to, staged.data(), staged.size());
  }));
}
int cuLaunchHostFunc(Stream stream, void (*call)(void*), void* argument) {
  return told(gpus().call_host(device_of(stream), stream, call, argument));
}

}  // extern "C"

}  // namespace gpu_machine
