// libnvidia-ml.so.1, as far as NCCL needs it. The links between the GPUs are in the topology file that machine.py
// writes.
#include <cstdint>
#include <cstdlib>
#include <cstring>

namespace {

constexpr int kSuccess = 0, kNotSupported = 3;
using Device = intptr_t;  // its number plus one

template <class T>
int set(T* out, T value) {
  *out = value;
  return kSuccess;
}

}  // namespace

extern "C" {

int nvmlInit_v2() { return kSuccess; }
int nvmlInit() { return kSuccess; }
int nvmlShutdown() { return kSuccess; }
const char* nvmlErrorString(int /*error*/) { return "the emulated NVML cannot answer this"; }

int nvmlDeviceGetCount_v2(int* count) {
  const char* const text = std::getenv("FAKE_GPUS");
  return set(count, text == nullptr ? 2 : static_cast<int>(std::strtol(text, nullptr, 10)));
}
int nvmlDeviceGetHandleByIndex(unsigned index, Device* device) { return set<Device>(device, index + 1); }
int nvmlDeviceGetHandleByPciBusId(const char* id, Device* device) {
  return set<Device>(device, std::strtol(std::strchr(id, ':') + 1, nullptr, 16) - 0xe0 + 1);
}
int nvmlDeviceGetIndex(Device device, unsigned* index) { return set<unsigned>(index, device - 1); }
int nvmlDeviceGetCudaComputeCapability(Device /*device*/, int* major, int* minor) {
  *minor = 0;
  return set(major, 9);
}
int nvmlDeviceGetP2PStatus(Device /*first*/, Device /*second*/, int /*kind*/, int* status) { return set(status, 0); }

// Behind its version, all zero means that there is no fabric between hosts.
int nvmlDeviceGetGpuFabricInfoV(Device /*device*/, char* info) {
  constexpr size_t kVersionBytes = 4, kBytesUpToState = 28;
  std::memset(info + kVersionBytes, 0, kBytesUpToState);
  return kSuccess;
}
int nvmlDeviceGetNvLinkCapability() { return kNotSupported; }
int nvmlDeviceGetNvLinkState() { return kNotSupported; }
int nvmlDeviceGetFieldValues() { return kNotSupported; }

}  // extern "C"
