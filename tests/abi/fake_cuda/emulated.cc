// Memory, streams and events of the fake CUDA runtime as those of the library's emulator (THESEUS_DEVICE=cuda-emu): the
// program and our kernels share streams that run behind the caller's back, as on a GPU.
#include <cstdio>
#include <map>
#include <mutex>

#include "drivers/cuda/api.h"

extern "C" {
#include "runtime.h"
}

namespace {

using namespace theseus;
using cuda::PointerKind;
using cuda::Stream;

cuda::Driver& gpus() { return **cuda::driver(); }
int current() { return *gpus().current_device(); }

// A number says little, so the test's log gets the sentence.
Error told(const Status& status) {
  if (status.ok()) return kSuccess;
  std::fprintf(stderr, "fake CUDA runtime: %s\n", status.message().c_str());
  return note(kInvalidValue);
}

template <class T>
Error give(const Result<T>& result, T* out) {
  if (result.ok()) *out = *result;
  return told(result.status());
}

Error ready(const Result<bool>& done) { return done.ok() && !*done ? kNotReady : told(done.status()); }

// The runtime's handles know their device; the emulator wants to be told. Never destroyed: PyTorch calls at exit.
std::mutex streams_mutex;
auto& streams = *new std::map<Stream, int>;

int device_of(Stream stream) {
  const std::lock_guard lock(streams_mutex);
  const auto found = streams.find(stream);
  return found == streams.end() ? current() : found->second;
}

std::map<Stream, int> all_streams() {
  const std::lock_guard lock(streams_mutex);
  return streams;
}

bool pageable(const void* pointer) { return gpus().pointer_info(pointer)->kind == PointerKind::Unregistered; }

}  // namespace

struct DeviceEvent {
  int device;
  cuda::Event handle;
};

extern "C" {

Error cudaGetDevice(int* device) { return give(gpus().current_device(), device); }
Error cudaSetDevice(int device) { return told(gpus().set_current_device(device)); }
Error cudaDeviceSynchronize() {
  for (const auto& [stream, device] : all_streams()) {
    if (device != current()) continue;
    if (const Error error = told(gpus().synchronize(device, stream))) return error;
  }
  return told(gpus().synchronize(current(), cuda::legacy_stream()));
}

// ---- Memory

Error cudaMalloc(void** out, size_t bytes) { return give(gpus().allocate(current(), bytes), out); }
Error cudaFree(void* start) { return told(gpus().release(current(), start)); }
Error cudaHostAlloc(void** out, size_t bytes, unsigned) { return give(gpus().allocate_pinned(bytes), out); }
Error cudaFreeHost(void* start) { return told(gpus().release_pinned(start)); }

Error cudaPointerGetAttributes(PointerAttributes* out, void* pointer) {
  const cuda::PointerInfo info = *gpus().pointer_info(pointer);
  const int kind = info.kind == PointerKind::Device   ? kMemoryDevice
                   : info.kind == PointerKind::Pinned ? kMemoryHost
                                                      : 0;
  *out = {kind, info.ordinal, kind == 0 ? nullptr : pointer, pointer, {}};
  return kSuccess;
}

// Pageable memory is the caller's again when the call returns.
Error cudaMemcpyAsync(void* to, const void* from, size_t bytes, int, Stream stream) {
  if (const Error error = told(gpus().copy(device_of(stream), to, from, bytes, stream))) return error;
  return pageable(to) || pageable(from) ? told(gpus().synchronize(device_of(stream), stream)) : kSuccess;
}
Error cudaMemsetAsync(void* start, int value, size_t bytes, Stream stream) {
  return told(gpus().fill(device_of(stream), start, static_cast<uint8_t>(value), bytes, stream));
}

// ---- Streams: PyTorch's do not wait for the default stream, and it keeps them for good

Error cudaStreamCreateWithPriority(Stream* stream, unsigned, int) {
  if (const Error error = give(gpus().create_stream(current()), stream)) return error;
  const std::lock_guard lock(streams_mutex);
  streams[*stream] = current();
  return kSuccess;
}
Error cudaStreamQuery(Stream stream) { return ready(gpus().query(device_of(stream), stream)); }
Error cudaStreamSynchronize(Stream stream) { return told(gpus().synchronize(device_of(stream), stream)); }
Error cudaStreamWaitEvent(Stream stream, DeviceEvent* event, unsigned) {
  return told(gpus().wait(device_of(stream), stream, event->handle));
}

// ---- Events

Error cudaEventCreateWithFlags(DeviceEvent** event, unsigned) {
  *event = new DeviceEvent{current(), nullptr};
  return give(gpus().create_event(current(), /*timing=*/true), &(*event)->handle);
}
Error cudaEventDestroy(DeviceEvent* event) {
  const Status status = gpus().destroy_event(event->device, event->handle);
  delete event;
  return told(status);
}
Error cudaEventRecord(DeviceEvent* event, Stream stream) {
  return told(gpus().record(event->device, event->handle, stream));
}
Error cudaEventRecordWithFlags(DeviceEvent* event, Stream stream, unsigned) { return cudaEventRecord(event, stream); }
Error cudaEventQuery(DeviceEvent* event) { return ready(gpus().query(event->device, event->handle)); }
Error cudaEventSynchronize(DeviceEvent* event) { return told(gpus().synchronize(event->device, event->handle)); }
Error cudaEventElapsedTime(float* milliseconds, DeviceEvent* from, DeviceEvent* to) {
  return give(gpus().elapsed(from->device, from->handle, to->handle), milliseconds);
}

}  // extern "C"
