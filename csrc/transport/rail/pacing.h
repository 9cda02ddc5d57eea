// Virtual NICs of a known speed (THESEUS_NIC_RATE): one token bucket per rail and direction, in a page that all
// processes of a host share.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <string>

#include "base/result.h"
#include "transport/rail/host_page.h"
#include "transport/rail/token_bucket.h"

namespace theseus {

enum class Direction { Egress, Ingress, Both };

struct PacingPage {
  static constexpr int kRails = 64;
  static constexpr uint64_t kMagic = 0x3143415053454854;  // "THESPAC1"

  uint64_t magic;
  std::atomic<uint64_t> changes;  // by set_rate(); identifies the newer of two pages
  struct alignas(64) Nic {
    TokenBucket egress;
    TokenBucket ingress;
  };
  Nic nics[kRails];
};

class Pacing {
 public:
  // This host's, or null where THESEUS_NIC_RATE is not set. Kept for the life of the process.
  static Result<Pacing*> for_this_host();

  // `host`: host_identity(). The first process to come sets all rails to `bytes_per_second`; for the others the page's
  // rates count. 0: unlimited. SystemError where the page cannot be had.
  static Result<std::unique_ptr<Pacing>> open(const std::string& host, uint64_t bytes_per_second);

  TokenBucket& egress(int rail) { return nic(rail).egress; }
  TokenBucket& ingress(int rail) { return nic(rail).ingress; }
  // One rail, for every process of the host, at once. 0: unlimited.
  void set_rate(int rail, uint64_t bytes_per_second, Direction direction = Direction::Both);
  // The same from outside: for a running host of this user, by its host_identity() or THESEUS_HOST. RemoteError where
  // no process of such a host is there, InvalidArgument where it has no such rail.
  static Status set_rate_of(const std::string& host, int rail, uint64_t bytes_per_second,
                            Direction direction = Direction::Both);
  // From outside as well: the current rate of Egress or Ingress.
  static Result<uint64_t> rate_of(const std::string& host, int rail, Direction direction);
  // True in the process that hands out the page.
  bool is_owner() const { return page_->is_owner(); }

 private:
  explicit Pacing(std::unique_ptr<HostPage> page) : page_(std::move(page)) {}
  PacingPage& page() const { return *static_cast<PacingPage*>(page_->memory()); }
  PacingPage::Nic& nic(int rail) const { return page().nics[static_cast<unsigned>(rail) % PacingPage::kRails]; }

  std::unique_ptr<HostPage> page_;
};

}  // namespace theseus
