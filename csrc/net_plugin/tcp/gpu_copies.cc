#include "net_plugin/tcp/gpu_copies.h"

#include "engines/device_driver.h"
#include "net_plugin/shares.h"

namespace theseus::nccl_net {

Result<std::unique_ptr<GpuCopies>> GpuCopies::open(const void* memory) {
  const Result<cuda::Driver*> driver = real_nccl_driver();
  if (!driver.ok()) return driver.status();
  const Result<cuda::PointerInfo> info = (*driver)->pointer_info(memory);
  if (!info.ok()) return info.status();
  if (info->ordinal < 0) return Status::argument("a buffer that was registered as a GPU's is not on one");
  const Result<cuda::Stream> stream = (*driver)->create_stream(info->ordinal, cuda::Driver::Priority::High);
  if (!stream.ok()) return stream.status();
  return std::make_unique<GpuCopies>(**driver, info->ordinal, *stream);
}

Status GpuCopies::copy(void* to, const void* from, size_t bytes) {
  if (bytes == 0) return {};
  THESEUS_TRY(driver_.copy(device_, to, from, bytes, stream_));
  return driver_.synchronize(device_, stream_);
}

// A copy stores its 8-byte words in any order. So the first has every flag inverted, and the second changes only those.
Status GpuCopies::copy_lines(uint8_t* to, const uint8_t* from, size_t bytes) {
  without_flags_.assign(from, from + bytes);
  for (size_t end = kLineBytes; end <= bytes; end += kLineBytes) {
    for (size_t at = end - sizeof(uint64_t); at < end; ++at) without_flags_[at] ^= 0xff;
  }
  THESEUS_TRY(copy(to, without_flags_.data(), bytes));
  return copy(to, from, bytes);
}

}  // namespace theseus::nccl_net
