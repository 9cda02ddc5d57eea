#include "transport/shm/shared_memory.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <string_view>
#include <unordered_map>
#include <utility>

#include "base/ids.h"
#include "base/log.h"
#include "base/os/fork.h"
#include "base/os/memory_file.h"
#include "transport/host_ranges.h"

namespace theseus {
namespace {

struct Allocation {
  size_t bytes;
  int fd;       // -1: private memory, as in a forked child or a sandbox
  uint64_t id;  // 0 for private memory
  bool inherited = true;
  void* snapshot = nullptr;  // during fork(): the child's copy
};

struct Mapping {
  uint8_t* base;
  uint64_t bytes;
};

void take_snapshots();
void drop_snapshots();
void adopt_snapshots();

struct Registry {
  std::map<uintptr_t, Allocation> own;          // by address
  std::unordered_map<uint64_t, Mapping> peers;  // by allocation id; base null: tried and failed
  SharedMemory::Fetch fetch;
  uint32_t process_tag = 0;
  uint32_t next = 1;
  ForkMutex mutex{{take_snapshots, drop_snapshots, adopt_snapshots}};
};

// Never destroyed: buffers may outlive static destructors.
Registry& registry() {
  static Registry& instance = *new Registry;
  return instance;
}

// NOLINTNEXTLINE(performance-no-int-to-ptr)
void* pointer_to(uintptr_t base) { return reinterpret_cast<void*>(base); }

// The parent makes the copies before the fork. A private mapping of the file would be cheaper, but would show the child
// what the parent writes later.
void take_snapshots() {
  for (auto& [base, allocation] : registry().own) {
    if (allocation.fd < 0 || !allocation.inherited) continue;
    void* const copy = mmap(nullptr, allocation.bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (copy == MAP_FAILED) continue;
    madvise(copy, allocation.bytes, MADV_HUGEPAGE);
    allocation.snapshot = std::memcpy(copy, pointer_to(base), allocation.bytes);
  }
}

void drop_snapshots() {
  for (auto& [base, allocation] : registry().own) {
    if (allocation.snapshot != nullptr) munmap(std::exchange(allocation.snapshot, nullptr), allocation.bytes);
  }
}

// Without a snapshot the addresses stay reserved, and touching them is a crash instead of a write to the parent.
void make_private(void* memory, Allocation& allocation) {
  close(std::exchange(allocation.fd, -1));
  allocation.id = 0;
  const size_t bytes = allocation.bytes;
  void* const snapshot = std::exchange(allocation.snapshot, nullptr);
  if (snapshot != nullptr && mremap(snapshot, bytes, bytes, MREMAP_MAYMOVE | MREMAP_FIXED, memory) == memory) return;
  constexpr int kFlags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED | MAP_NORESERVE;
  if (mmap(memory, bytes, PROT_NONE, kFlags, -1, 0) == MAP_FAILED) munmap(memory, bytes);
  if (!allocation.inherited) return;
  constexpr std::string_view kLine =
      "theseus: there was no memory to copy a shared buffer for this forked process, which will crash if it uses it\n";
  [[maybe_unused]] const ssize_t written = write(STDERR_FILENO, kLine.data(), kLine.size());
}

void adopt_snapshots() {
  Registry& r = registry();
  for (auto& [base, allocation] : r.own) {
    if (allocation.fd >= 0) make_private(pointer_to(base), allocation);
  }
  // Emptied without freeing, which is not safe in a fork handler. The child does not inherit the peers' mappings.
  std::construct_at(&r.peers);
  std::construct_at(&r.fetch);
  r.process_tag = 0;  // ranks with one tag would map each other's buffers by the same ids
}

uint32_t tag_of(Registry& r) {
  while (r.process_tag == 0) r.process_tag = static_cast<uint32_t>(random_id().low);
  return r.process_tag;
}

uint64_t new_id(Registry& r) { return uint64_t{tag_of(r)} << 32 | r.next++; }

Mapping map_descriptor(int fd) {
  struct stat info{};
  Mapping mapping{nullptr, 0};
  if (fstat(fd, &info) == 0 && info.st_size > 0) {
    void* base = mmap(nullptr, info.st_size, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (base != MAP_FAILED) {
      madvise(base, info.st_size, MADV_DONTFORK);
      mapping = {static_cast<uint8_t*>(base), static_cast<uint64_t>(info.st_size)};
    }
  }
  close(fd);
  return mapping;
}

}  // namespace

Result<void*> SharedMemory::allocate(size_t bytes, Sharing sharing) {
  constexpr size_t page = 4096;
  const size_t size = (bytes + page - 1) / page * page + (bytes == 0 ? page : 0);
  if (size < bytes)
    return Status::argument("cannot allocate " + std::to_string(bytes) + " bytes: not an address space");
  const std::string lacking = "no memory for a shared buffer of " + std::to_string(size) + " bytes";
  Result<Fd> file = create_memory_file("theseus-buffer", size, "a shared buffer");
  // Reserved now, so that a full memory is an error here and not SIGBUS later.
  if (const int error = file.ok() ? posix_fallocate(file->get(), 0, static_cast<off_t>(size)) : 0; error != 0) {
    file = Status::from_errno(lacking, error);
    if (error == ENOSPC || error == ENOMEM) return file.status();
  }
  const bool shared = file.ok();
  if (!shared && sharing == Sharing::Required) return file.status();
  if (!shared) THESEUS_INFO(kLogInit, "allocating private memory: %s", file.status().message().c_str());
  void* const base = mmap(nullptr, size, PROT_READ | PROT_WRITE, shared ? MAP_SHARED : MAP_PRIVATE | MAP_ANONYMOUS,
                          shared ? file->get() : -1, 0);
  if (base == MAP_FAILED) return Status::from_errno(lacking, errno);
  const int fd = shared ? file->release() : -1;
  madvise(base, size, MADV_HUGEPAGE);
  Registry& r = registry();
  const std::lock_guard lock(r.mutex);
  r.own[reinterpret_cast<uintptr_t>(base)] = {size, fd, shared ? new_id(r) : 0};
  HostRanges::add(base, size);
  return base;
}

Status SharedMemory::free(void* pointer) {
  if (pointer == nullptr) return {};
  Registry& r = registry();
  const std::lock_guard lock(r.mutex);
  const auto found = r.own.find(reinterpret_cast<uintptr_t>(pointer));
  if (found == r.own.end())
    return Status::argument("this pointer did not come from ncclMemAlloc, or was freed already");
  HostRanges::remove(pointer);
  munmap(pointer, found->second.bytes);
  if (found->second.fd >= 0) close(found->second.fd);
  r.own.erase(found);
  return {};
}

void SharedMemory::set_inherited(void* pointer, bool inherited) {
  Registry& r = registry();
  const std::lock_guard lock(r.mutex);
  const auto found = r.own.find(reinterpret_cast<uintptr_t>(pointer));
  if (found != r.own.end()) found->second.inherited = inherited;
}

SharedMemory::Span SharedMemory::find(const void* data, size_t bytes) {
  Registry& r = registry();
  const std::lock_guard lock(r.mutex);
  const auto address = reinterpret_cast<uintptr_t>(data);
  auto above = r.own.upper_bound(address);
  if (above == r.own.begin()) return {};
  const auto& [base, allocation] = *--above;
  if (allocation.id == 0 || address + bytes > base + allocation.bytes) return {};
  return {allocation.id, address - base};
}

void* SharedMemory::map_peer_writable(uint64_t id, uint64_t offset, uint64_t bytes) {
  Registry& r = registry();
  std::unique_lock lock(r.mutex);
  auto found = r.peers.find(id);
  if (found == r.peers.end()) {
    Fetch fetch = r.fetch;
    lock.unlock();
    const int fd = fetch ? fetch(id) : -1;
    const Mapping mapping = fd >= 0 ? map_descriptor(fd) : Mapping{nullptr, 0};
    lock.lock();
    found = r.peers.try_emplace(id, mapping).first;
  }
  const Mapping& mapping = found->second;
  if (mapping.base == nullptr || offset > mapping.bytes || bytes > mapping.bytes - offset) return nullptr;
  return mapping.base + offset;
}

const void* SharedMemory::map_peer(uint64_t id, uint64_t offset, uint64_t bytes) {
  return map_peer_writable(id, offset, bytes);
}

void SharedMemory::set_fetch(Fetch fetch) {
  Registry& r = registry();
  const std::lock_guard lock(r.mutex);
  r.fetch = std::move(fetch);
}

uint32_t SharedMemory::process_tag() {
  Registry& r = registry();
  const std::lock_guard lock(r.mutex);
  return tag_of(r);
}

int SharedMemory::descriptor(uint64_t id) {
  Registry& r = registry();
  const std::lock_guard lock(r.mutex);
  for (const auto& [base, allocation] : r.own) {
    if (allocation.id == id && allocation.fd >= 0) return fcntl(allocation.fd, F_DUPFD_CLOEXEC, 0);
  }
  return -1;
}

}  // namespace theseus
