#include "transport/verbs/stream.h"

#include <sys/mman.h>

#include <algorithm>
#include <cerrno>

namespace theseus::verbs {
namespace {

constexpr size_t kTableBytes = 4096;
static_assert(kOfferTableEntries * sizeof(Offer) <= kTableBytes);

}  // namespace

void encode(WireWriter& out, const PairAddress& address) {
  for (const uint8_t byte : address.port.gid) out.number(byte);
  out.number(address.port.lid).number(address.port.mtu).number(address.port.ethernet).number(address.port.needs_route);
  out.number(address.number).number(address.psn);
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
  return address;
}

// Whole pages of its own, since before Linux 5.12 a child of fork() does not get registered ones.
Result<std::unique_ptr<Ring>> Ring::make(size_t bytes) {
  void* const memory = mmap(nullptr, bytes + kTableBytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (memory == MAP_FAILED) return Status::from_errno("no memory for a connection over RDMA", errno);
  return std::make_unique<Ring>(static_cast<uint8_t*>(memory), bytes);
}

Ring::~Ring() {
  registration_.reset();
  munmap(memory_, bytes_ + kTableBytes);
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

Status Ring::register_with(const Port& port) {
  if (registration_ != nullptr) return {};
  Result<std::unique_ptr<Registration>> made =
      Registration::make(port, memory_, bytes_ + kTableBytes, Registration::Access::RemoteWrite);
  if (made.ok()) registration_ = std::move(*made);
  return made.status();
}

}  // namespace theseus::verbs
