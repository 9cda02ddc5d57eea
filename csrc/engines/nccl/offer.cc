#include "engines/nccl/offer.h"

#include "base/wire.h"

namespace theseus {
namespace {

constexpr uint64_t kNcclOffer = 0x4c4c4146434c414e;  // tells this exchange from others on the control plane

}  // namespace

std::string encode_outcome(const Status& status) {
  constexpr size_t kLongestMessage = 4096;
  return WireWriter()
      .number(static_cast<int32_t>(status.code()))
      .text(status.message().substr(0, kLongestMessage))
      .take();
}

Status decode_outcome(const std::string& bytes) {
  WireReader in(bytes);
  const auto code = in.number<int32_t>();
  const std::string message = in.text();
  // InProgress would tell the caller to wait for an operation that never starts.
  if (!in.at_end() || code < 0 || code > static_cast<int32_t>(Code::Timeout) ||
      static_cast<Code>(code) == Code::InProgress || (code == 0 && !message.empty())) {
    return Status::internal("sent a malformed status");
  }
  return code == 0 ? Status() : Status(static_cast<Code>(code), message);
}

std::string encode(const NcclOffer& offer) {
  WireWriter out;
  out.number(kNcclOffer).number(offer.version).number(static_cast<uint8_t>(offer.derived));
  out.text(offer.id).text(encode_outcome(offer.status));
  return out.take();
}

Result<NcclOffer> agreed_offer(const std::vector<std::string>& offers) {
  NcclOffer agreed;
  for (size_t rank = 0; rank < offers.size(); ++rank) {
    const std::string subject = "the real NCCL, rank " + std::to_string(rank) + ": ";
    WireReader in(offers[rank]);
    const auto magic = in.number<uint64_t>();
    const auto version = in.number<int32_t>();
    const auto derived = in.number<uint8_t>();
    std::string id = in.text();
    const Status status = decode_outcome(in.text());
    if (!in.at_end() || magic != kNcclOffer || derived > 1) {
      return Status::usage(subject + "is in another call; all ranks must forward the same operations");
    }
    if (!status.ok()) return Status(status.code(), subject + status.message());
    if (rank == 0) agreed = {{}, version, true, std::move(id)};
    if (version != agreed.version) {
      return Status::usage(subject + "its NCCL has version code " + std::to_string(version) + ", rank 0's " +
                           std::to_string(agreed.version) + "; name the same library in THESEUS_NCCL on all ranks");
    }
    agreed.derived &= derived != 0;
  }
  return agreed;
}

}  // namespace theseus
