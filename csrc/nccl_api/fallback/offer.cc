#include "nccl_api/fallback/offer.h"

#include <cstring>

#include "base/wire.h"

namespace theseus::nccl_api {
namespace {

constexpr uint64_t kOffer = 0x4c4c4146434c414e;  // tells this exchange from others on the control plane
constexpr size_t kLongestReason = 4096;

}  // namespace

std::string encode_offer(const Status& status, int32_t version, const ncclUniqueId& id) {
  WireWriter out;
  out.number(kOffer).number(static_cast<int32_t>(status.code())).number(version);
  out.text({id.internal, sizeof id.internal}).text(status.message().substr(0, kLongestReason));
  return out.take();
}

Result<ncclUniqueId> agreed_id(const std::vector<std::string>& offers) {
  ncclUniqueId id{};
  int32_t first_version = 0;
  for (size_t rank = 0; rank < offers.size(); ++rank) {
    const std::string subject = "the real NCCL, rank " + std::to_string(rank) + ": ";
    WireReader in(offers[rank]);
    const auto magic = in.number<uint64_t>();
    const auto code = in.number<int32_t>();
    const auto version = in.number<int32_t>();
    const std::string bytes = in.text();
    const std::string reason = in.text();
    if (!in.at_end() || magic != kOffer || bytes.size() != sizeof id.internal) {
      return Status::usage(subject + "is in another call; all ranks must forward the same operations");
    }
    // InProgress would tell the caller to wait for an operation that never starts.
    if (code < 0 || code > static_cast<int32_t>(Code::Timeout) || static_cast<Code>(code) == Code::InProgress) {
      return Status::internal(subject + "sent a malformed code");
    }
    if (code != 0) return Status(static_cast<Code>(code), subject + reason);
    if (rank == 0) {
      first_version = version;
      std::memcpy(id.internal, bytes.data(), sizeof id.internal);
    } else if (version != first_version) {
      return Status::usage(subject + "its NCCL has version code " + std::to_string(version) + ", rank 0's " +
                           std::to_string(first_version) + "; name the same library in THESEUS_NCCL on all ranks");
    }
  }
  return id;
}

}  // namespace theseus::nccl_api
