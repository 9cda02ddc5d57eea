#include "bootstrap/rendezvous/unique_id.h"

#include <netinet/in.h>

#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <cstring>
#include <thread>

#include "base/clock.h"
#include "base/env.h"
#include "base/log.h"
#include "base/os/interrupt.h"
#include "base/wire.h"
#include "bootstrap/nccl_hello.h"

namespace theseus {
namespace {

constexpr uint32_t kIdMagic = 0x49554854;  // "THUI"
constexpr uint32_t kIdVersion = 2;
// What NCCL reads of an id: its magic number, its root's address, and a count that is 0 unless a communicator grows.
constexpr size_t kNcclHandleBytes = 8 + sizeof(sockaddr_in6) + 4;
constexpr size_t kIdAddresses = 2;
constexpr auto kResolvePause = std::chrono::milliseconds(250);

// The names of new pods and virtual machines resolve some seconds after their processes have started.
Result<std::vector<Address>> resolve_with_retries(const std::string& text) {
  const Deadline deadline = Deadline::after(settings::init_timeout());
  for (bool first = true;; first = false) {
    auto addresses = Address::resolve(text);
    if (addresses.ok() || addresses.status().code() != Code::SystemError || deadline.expired()) return addresses;
    if (first) THESEUS_WARN("NCCL_COMM_ID: " + addresses.status().message() + "; retrying");
    if (poll_interrupt()) return interrupted_status();
    std::this_thread::sleep_for(kResolvePause);
  }
}

std::string nccl_handle_of(const IdContent& content) {
  sockaddr_storage root{};
  const size_t length = content.addresses.empty() ? 0 : content.addresses.front().to_sockaddr(&root);
  std::string handle =
      WireWriter().number(nccl_magic_of(content)).raw({reinterpret_cast<const char*>(&root), length}).take();
  handle.resize(kNcclHandleBytes);
  return handle;
}

Status foreign_id_error(const UniqueId& id) {
  WireReader reader(std::string_view(id.bytes, sizeof id.bytes));
  reader.number<uint64_t>();
  if (const auto family = reader.number<uint16_t>(); family != AF_INET && family != AF_INET6) {
    return Status::argument(
        "the unique id is not one of this library's (another release has made it, or it was damaged)");
  }
  return Status::argument(
      "the process that has made the unique id, usually rank 0, runs on NCCL without Theseus, unlike this one; " +
      std::string(kMixedJobRemedy));
}

}  // namespace

uint64_t nccl_magic_of(const IdContent& content) {
  return content.kind == IdKind::Fixed ? kNcclCommIdMagic : nccl_magic_of(content.nonce);
}

UniqueId encode_unique_id(const IdContent& content) {
  WireWriter writer;
  writer.raw(nccl_handle_of(content));
  writer.number(kIdMagic).number(kIdVersion).number(content.nonce.high).number(content.nonce.low);
  writer.number(static_cast<uint32_t>(content.kind));
  const size_t count = std::min(content.addresses.size(), kIdAddresses);
  writer.text(encode_addresses({content.addresses.begin(), content.addresses.begin() + static_cast<long>(count)}));
  const std::string bytes = writer.take();
  static_assert(kNcclHandleBytes + 4 + 4 + 16 + 4 + 4 + kIdAddresses * Address::kWireBytes <= sizeof(UniqueId));
  UniqueId id{};
  std::memcpy(id.bytes, bytes.data(), bytes.size());
  return id;
}

Result<IdContent> decode_unique_id(const UniqueId& id) {
  if (std::all_of(std::begin(id.bytes), std::end(id.bytes), [](char byte) { return byte == 0; })) {
    return Status::argument(
        "the unique id is all zero: one process has to get it from ncclGetUniqueId and send it to the others");
  }
  WireReader reader(std::string_view(id.bytes, sizeof id.bytes));
  reader.raw(kNcclHandleBytes);
  if (reader.number<uint32_t>() != kIdMagic) return foreign_id_error(id);
  if (reader.number<uint32_t>() != kIdVersion)
    return Status::argument("the unique id is of another release of Theseus");
  IdContent content;
  content.nonce.high = reader.number<uint64_t>();
  content.nonce.low = reader.number<uint64_t>();
  content.kind = static_cast<IdKind>(reader.number<uint32_t>());
  auto addresses = decode_addresses(reader.text());
  const bool known = content.kind == IdKind::Fresh || content.kind == IdKind::Derived || content.kind == IdKind::Fixed;
  if (!reader.ok() || !known || !addresses.ok() || addresses->empty() || addresses->size() > kIdAddresses) {
    return Status::argument("the unique id was damaged on its way");
  }
  content.addresses = std::move(addresses).value();
  return content;
}

std::string job_name() {
  if (const std::string name = settings::job_id(); !name.empty()) return "THESEUS_JOB_ID=" + name;
  std::string names;
  for (const char* variable :
       {"SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "PMIX_NAMESPACE", "OMPI_MCA_ess_base_jobid", "TORCHELASTIC_RUN_ID"}) {
    const char* value = std::getenv(variable);
    if (value == nullptr || *value == '\0') continue;
    names.append(names.empty() ? "" : " ").append(variable).append("=").append(value);
  }
  return names;
}

Result<IdContent> fixed_id() {
  const std::string text = settings::comm_id();
  const Status malformed = Status::argument("NCCL_COMM_ID=" + text + " is not host:port");
  if (text.find(':') == std::string::npos) return malformed;
  auto addresses = resolve_with_retries(text);
  if (!addresses.ok()) return Status::argument("NCCL_COMM_ID=" + text + ": " + addresses.status().message());
  const uint16_t port = addresses->front().port();
  if (port == 0) return malformed;
  // Not of the host's name or address, which ranks may spell differently.
  const Id128 nonce = derive_id({}, std::to_string(port) + " " + job_name());
  return IdContent{nonce, IdKind::Fixed, std::move(addresses).value()};
}

}  // namespace theseus
