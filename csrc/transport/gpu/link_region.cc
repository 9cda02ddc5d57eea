#include "transport/gpu/link_region.h"

#include <sys/mman.h>

#include <algorithm>
#include <cerrno>
#include <string>

#include "drivers/cuda/deferred_free.h"
#include "transport/shm/shared_memory.h"

namespace theseus {
namespace {

// The owner's reply. The text of a failure follows it, and so does the descriptor of host memory.
struct RegionAnswer {
  uint32_t message_bytes = 0;  // 0: no failure
  uint32_t on_host = 0;
  uint64_t bytes = 0;
  cuda::IpcHandle handle;
};
constexpr uint32_t kLongestMessage = 4096;
constexpr double kAnswerSeconds = 1;

}  // namespace

Result<std::shared_ptr<Region>> Region::make(cuda::Driver& driver, int device, cuda::Stream stream, RegionKind kind,
                                             const RegionSize& size, bool exported) {
  auto region = std::make_shared<Region>(driver, device, kind, size.bytes);
  const Status status = kind == RegionKind::Device ? region->allocate_on_device(stream, size.zeroed, exported)
                                                   : region->allocate_on_host();
  if (status.ok()) return region;
  return Status(status.code(), "no memory for the connections to another GPU: " + status.message());
}

Status Region::allocate_on_device(cuda::Stream stream, size_t zeroed, bool exported) {
  const Result<void*> memory = cuda::DeferredFreeList::of(driver_, device_).allocate(bytes_);
  if (!memory.ok()) return memory.status();
  memory_ = *memory;
  if (exported) handle_ = driver_.export_memory(memory_);
  THESEUS_TRY(driver_.fill(device_, memory_, 0, zeroed, stream));
  return driver_.synchronize(device_, stream);
}

Status Region::allocate_on_host() {
  const Result<void*> memory = SharedMemory::allocate(bytes_);
  if (!memory.ok()) return memory.status();
  SharedMemory::set_inherited(*memory, false);
  Status pinned = driver_.with_device(device_, [&] { return driver_.register_host(*memory, bytes_); });
  if (pinned.ok()) {
    memory_ = *memory;
  } else {
    (void)SharedMemory::free(*memory);
  }
  return pinned;
}

Region::~Region() {
  if (memory_ == nullptr) return;
  cuda::DeferredFreeList& deferred = cuda::DeferredFreeList::of(driver_, device_);
  if (kind_ == RegionKind::Device) {
    deferred.add_memory(
        memory_, [importers = std::move(importers_)] { return !std::ranges::all_of(importers, &Socket::ended); });
    return;
  }
  deferred.add([&driver = driver_, memory = memory_] {
    (void)driver.unregister_host(memory);
    (void)SharedMemory::free(memory);
  });
}

bool Region::imported() const { return !std::ranges::all_of(importers_, &Socket::ended); }

Result<void*> Region::address_on(int device) const {
  if (kind_ == RegionKind::Host) return driver_.device_address(device, memory_);
  if (device != device_) THESEUS_TRY(driver_.enable_peer(device, device_));
  return memory_;
}

void Region::hand_out(Socket socket) {
  if (!handle_.ok()) return refuse(socket, handle_.status());
  const RegionAnswer answer{0, kind_ == RegionKind::Host ? 1U : 0U, bytes_, *handle_};
  const Deadline deadline = Deadline::after(kAnswerSeconds);
  if (!socket.send_all(&answer, sizeof answer, deadline).ok()) return;
  if (kind_ == RegionKind::Host) {
    const Fd file(SharedMemory::descriptor(SharedMemory::find(memory_, bytes_).id));
    (void)socket.send_descriptor(file.get(), "R", 1, deadline);
    return;
  }
  std::erase_if(importers_, [](const auto& importer) { return importer->ended(); });
  importers_.push_back(std::make_shared<Socket>(std::move(socket)));
}

void Region::refuse(const Socket& socket, const Status& why) {
  const std::string message = why.message().substr(0, kLongestMessage);
  const RegionAnswer answer{static_cast<uint32_t>(message.size()), 0, 0, {}};
  const Deadline deadline = Deadline::after(kAnswerSeconds);
  if (socket.send_all(&answer, sizeof answer, deadline).ok())
    (void)socket.send_all(message.data(), message.size(), deadline);
}

Result<std::unique_ptr<ImportedRegion>> ImportedRegion::receive(cuda::Driver& driver, int device, Socket socket,
                                                                size_t bytes, const Deadline& deadline) {
  RegionAnswer answer;
  THESEUS_TRY(socket.recv_all(&answer, sizeof answer, deadline));
  if (answer.message_bytes != 0) {
    std::string message(std::min(answer.message_bytes, kLongestMessage), '\0');
    THESEUS_TRY(socket.recv_all(message.data(), message.size(), deadline));
    return Status::remote(message);
  }
  if (answer.bytes != bytes) {
    return Status::internal("it has " + std::to_string(answer.bytes) + " bytes, not " + std::to_string(bytes) +
                            " (mixed versions?)");
  }
  auto region = std::make_unique<ImportedRegion>(driver, device, bytes, std::move(socket));
  if (answer.on_host != 0) THESEUS_TRY(region->map_host_memory(deadline));
  const Result<void*> address = answer.on_host != 0 ? driver.device_address(device, region->mapping_)
                                                    : driver.import_memory(device, answer.handle);
  if (!address.ok()) return address.status();
  region->address_ = *address;
  return region;
}

Status ImportedRegion::map_host_memory(const Deadline& deadline) {
  char byte = 0;
  const Result<Fd> file = owner_->recv_descriptor(&byte, 1, deadline);
  if (!file.ok()) return file.status();
  void* const mapping = mmap(nullptr, bytes_, PROT_READ | PROT_WRITE, MAP_SHARED, file->get(), 0);
  if (mapping == MAP_FAILED) return Status::from_errno("cannot map it", errno);
  Status pinned = driver_.with_device(device_, [&] { return driver_.register_host(mapping, bytes_); });
  if (pinned.ok()) {
    mapping_ = mapping;
  } else {
    munmap(mapping, bytes_);
  }
  return pinned;
}

ImportedRegion::~ImportedRegion() {
  cuda::DeferredFreeList& deferred = cuda::DeferredFreeList::of(driver_, device_);
  if (mapping_ != nullptr) {
    deferred.add([&driver = driver_, mapping = mapping_, bytes = bytes_] {
      (void)driver.unregister_host(mapping);
      munmap(mapping, bytes);
    });
  } else if (address_ != nullptr) {
    // The owner may free its memory once the connection has ended, so that is kept until then.
    deferred.add([&driver = driver_, device = device_, address = address_, owner = owner_] {
      (void)driver.release_import(device, address);
    });
  }
}

}  // namespace theseus
