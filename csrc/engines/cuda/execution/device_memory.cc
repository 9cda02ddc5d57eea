#include "engines/cuda/execution/device_memory.h"

#include <algorithm>
#include <bit>

namespace theseus {
namespace {

// Four sizes to each power of two, so that memory fits later requests, and wastes at most a quarter.
size_t size_class_of(size_t bytes) {
  constexpr size_t kSmallest = 512;
  const size_t step = std::max(std::bit_floor(bytes) / 4, kSmallest);
  return std::max((bytes + step - 1) / step * step, bytes);
}

}  // namespace

DeviceMemory& DeviceMemory::operator=(DeviceMemory&& other) noexcept {
  std::swap(pool_, other.pool_);
  std::swap(memory_, other.memory_);
  std::swap(bytes_, other.bytes_);
  std::swap(lasting_, other.lasting_);
  return *this;
}

void DeviceMemory::reset() {
  if (memory_ != nullptr) pool_->put_back(*this);
  memory_ = nullptr;
  bytes_ = 0;
}

Result<DeviceMemory> DevicePool::allocate(size_t bytes, Lifetime lifetime) {
  DeviceMemory memory;
  if (bytes == 0) return memory;
  const size_t size = size_class_of(bytes);
  Result<void*> found = take_spare(size);
  if (*found == nullptr) found = deferred_.allocate(size);
  if (!found.ok() && this->bytes().spare > 0) {
    free_spare();
    found = deferred_.allocate(size);
  }
  if (!found.ok()) return found.status();
  memory.pool_ = this;
  memory.memory_ = *found;
  memory.bytes_ = bytes;
  memory.lasting_ = lifetime == Lifetime::Communicator;
  const std::lock_guard lock(mutex_);
  (memory.lasting_ ? bytes_.lasting : bytes_.cached) += size;
  return memory;
}

void* DevicePool::take_spare(size_t size) {
  const std::lock_guard lock(mutex_);
  const auto found = spare_.find(size);
  if (found == spare_.end()) return nullptr;
  bytes_.spare -= size;
  return spare_.extract(found).mapped();
}

void DevicePool::put_back(const DeviceMemory& memory) {
  const size_t size = size_class_of(memory.bytes_);
  const std::lock_guard lock(mutex_);
  (memory.lasting_ ? bytes_.lasting : bytes_.cached) -= size;
  bytes_.spare += size;
  spare_.emplace(size, memory.memory_);
}

void DevicePool::free_spare() {
  std::unique_lock lock(mutex_);
  const std::multimap<size_t, void*> spare = std::exchange(spare_, {});
  bytes_.spare = 0;
  lock.unlock();
  for (const auto& [size, memory] : spare) deferred_.add_memory(memory);
}

DevicePool::Bytes DevicePool::bytes() const {
  const std::lock_guard lock(mutex_);
  return bytes_;
}

}  // namespace theseus
