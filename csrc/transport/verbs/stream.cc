#include "transport/verbs/stream.h"

#include <sys/mman.h>

#include <algorithm>
#include <atomic>
#include <cerrno>

namespace theseus::verbs {
namespace {

constexpr size_t kTableBytes = 4096;
static_assert(kOfferTableEntries * sizeof(Offer) <= kTableBytes);

std::atomic<size_t> registered_ring_bytes{0};

}  // namespace

void encode(WireWriter& out, const PairAddress& address) {
  for (const uint8_t byte : address.port.gid) out.number(byte);
  out.number(address.port.lid).number(address.port.mtu).number(address.port.ethernet).number(address.port.needs_route);
  out.number(address.number).number(address.psn);
  out.number(address.has_ece).number(address.ece.vendor).number(address.ece.options).number(address.ece.mask);
}

PairAddress decode_pair_address(WireReader& in) {
  PairAddress address;
  for (uint8_t& byte : address.port.gid) byte = in.number<uint8_t>();
  address.port.lid = in.number<uint16_t>();
  address.port.mtu = in.number<uint8_t>();
  address.port.ethernet = in.flag();
  address.port.needs_route = in.flag();
  address.number = in.number<uint32_t>();
  address.psn = in.number<uint32_t>();
  address.has_ece = in.flag();
  address.ece = {in.number<uint32_t>(), in.number<uint32_t>(), in.number<uint32_t>()};
  return address;
}

// Whole pages of its own, since before Linux 5.12 a child of fork() does not get registered ones.
Result<std::unique_ptr<Ring>> Ring::make(size_t bytes, bool receives) {
  void* const memory = mmap(nullptr, bytes + kTableBytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (memory == MAP_FAILED) return Status::from_errno("no memory for a connection over RDMA", errno);
  return std::make_unique<Ring>(static_cast<uint8_t*>(memory), bytes, receives);
}

Ring::~Ring() {
  deregister(/*discard=*/false);
  munmap(memory_, bytes_ + kTableBytes);
}

size_t Ring::registered_bytes() { return registered_ring_bytes; }

void Ring::deregister(bool discard) {
  if (registration_ != nullptr) registered_ring_bytes -= bytes_;
  registration_.reset();
  table_registration_.reset();
  if (discard) madvise(memory_, bytes_ + kTableBytes, MADV_DONTNEED);
}

Status Ring::put(uint64_t position, const Payload& from, size_t bytes) const {
  const size_t first = std::min(bytes, run_from(position));
  THESEUS_TRY(copy_payload({at(position)}, from, first));
  return copy_payload({memory_}, from + first, bytes - first);
}

Status Ring::get(uint64_t position, const Payload& to, size_t bytes) const {
  const size_t first = std::min(bytes, run_from(position));
  THESEUS_TRY(copy_payload(to, {at(position)}, first));
  return copy_payload(to + first, {memory_}, bytes - first);
}

Status Ring::register_with(const Domain& domain) {
  if (registration_ != nullptr) return {};
  const auto access = [](bool written) {
    return written ? Registration::Access::RemoteWrite : Registration::Access::Read;
  };
  Result<std::unique_ptr<Registration>> table = Registration::make(domain, offers(), kTableBytes, access(!receives_));
  if (!table.ok()) return table.status();
  Result<std::unique_ptr<Registration>> ring = Registration::make(domain, memory_, bytes_, access(receives_));
  if (!ring.ok()) return ring.status();
  table_registration_ = std::move(*table);
  registration_ = std::move(*ring);
  registered_ring_bytes += bytes_;
  return {};
}

}  // namespace theseus::verbs
