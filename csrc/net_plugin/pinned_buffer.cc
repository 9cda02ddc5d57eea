#include "net_plugin/pinned_buffer.h"

#include <sys/mman.h>

#include <algorithm>
#include <atomic>
#include <cerrno>

namespace theseus::nccl_net {
namespace {

constexpr size_t kPaddingBytes = 256 << 10;
constexpr size_t kPinnedLimit = (64 << 20) - 2 * kPaddingBytes;
constexpr size_t kSmallestBuffer = 16 << 10;
constexpr size_t kLargestBuffer = 4 << 20;
// Connections may open during a fault, so a buffer takes at most this fraction of what is left.
constexpr size_t kBuffersInTheRest = 8;

std::atomic<size_t> claims{0};
std::atomic<size_t> unpinned_bytes{kPinnedLimit};

}  // namespace

std::span<uint8_t> padding_memory(bool receives) {
  alignas(4096) static uint8_t memory[2][kPaddingBytes];
  return memory[receives ? 1 : 0];
}

PinnedBuffer::Claim::Claim() { ++claims; }
PinnedBuffer::Claim::~Claim() { --claims; }

Result<std::unique_ptr<PinnedBuffer>> PinnedBuffer::make() {
  size_t left = unpinned_bytes, bytes = 0;
  do {
    const size_t part = std::min({kPinnedLimit / (claims + 1), left / kBuffersInTheRest, kLargestBuffer});
    bytes = std::max<size_t>(part / kSmallestBuffer, 1) * kSmallestBuffer;
    if (bytes > left) return Status::system("other connections hold the 64 MiB that a process pins for detours");
  } while (!unpinned_bytes.compare_exchange_weak(left, left - bytes));
  void* const data = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (data != MAP_FAILED) return std::make_unique<PinnedBuffer>(static_cast<uint8_t*>(data), bytes);
  unpinned_bytes += bytes;
  return Status::from_errno("no memory for a detour", errno);
}

PinnedBuffer::~PinnedBuffer() {
  munmap(data_, bytes_);
  unpinned_bytes += bytes_;
}

}  // namespace theseus::nccl_net
