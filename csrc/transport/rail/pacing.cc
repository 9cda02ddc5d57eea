#include "transport/rail/pacing.h"

#include <map>
#include <mutex>

#include "base/clock.h"
#include "base/env.h"
#include "base/os/per_process.h"
#include "bootstrap/interfaces.h"

namespace theseus {
namespace {

constexpr HostPage::Kind kKind{"theseus-nic", "the page of virtual NICs (THESEUS_NIC_RATE)", sizeof(PacingPage),
                               PacingPage::kMagic};
constexpr double kReachSeconds = 3;

void set_rate_in(PacingPage& page, int rail, uint64_t bytes_per_second, Direction direction) {
  PacingPage::Nic& nic = page.nics[static_cast<unsigned>(rail) % PacingPage::kRails];
  if (direction != Direction::Ingress) nic.egress.set_rate(bytes_per_second, now_ns());
  if (direction != Direction::Egress) nic.ingress.set_rate(bytes_per_second, now_ns());
  page.changes.fetch_add(1, std::memory_order_relaxed);
}

// The rates of the page that was changed more often count.
void merge(const void* from, void* to) {
  const auto& old = *static_cast<const PacingPage*>(from);
  auto& stays = *static_cast<PacingPage*>(to);
  if (old.changes <= stays.changes) return;
  for (int rail = 0; rail < PacingPage::kRails; ++rail) {
    stays.nics[rail].egress.set_rate(old.nics[rail].egress.rate(), now_ns());
    stays.nics[rail].ingress.set_rate(old.nics[rail].ingress.rate(), now_ns());
  }
  stays.changes.store(old.changes);
}

Status visit_page(const std::string& host, int rail, const std::function<void(PacingPage&)>& use) {
  if (rail < 0 || rail >= PacingPage::kRails) {
    return Status::argument("host " + host + " has no virtual NIC " + std::to_string(rail));
  }
  const Deadline deadline = Deadline::after(kReachSeconds);
  const auto visit = [&](void* page) { use(*static_cast<PacingPage*>(page)); };
  Status status = HostPage::visit(kKind, host, deadline, visit);
  if (status.code() == Code::RemoteError) status = HostPage::visit(kKind, "virtual:" + host, deadline, visit);
  if (status.code() != Code::RemoteError) return status;
  return Status::remote("no process of a host '" + host +
                        "' with virtual NICs runs here: they exist while one with THESEUS_NIC_RATE does");
}

}  // namespace

void Pacing::set_rate(int rail, uint64_t bytes_per_second, Direction direction) {
  set_rate_in(page(), rail, bytes_per_second, direction);
}

Status Pacing::set_rate_of(const std::string& host, int rail, uint64_t bytes_per_second, Direction direction) {
  return visit_page(host, rail, [&](PacingPage& page) { set_rate_in(page, rail, bytes_per_second, direction); });
}

Result<uint64_t> Pacing::rate_of(const std::string& host, int rail, Direction direction) {
  uint64_t rate = 0;
  THESEUS_TRY(visit_page(host, rail, [&](const PacingPage& page) {
    rate = (direction == Direction::Ingress ? page.nics[rail].ingress : page.nics[rail].egress).rate();
  }));
  return rate;
}

Result<std::unique_ptr<Pacing>> Pacing::open(const std::string& host, uint64_t bytes_per_second) {
  const auto begin = [bytes_per_second](void* page) {
    for (PacingPage::Nic& nic : static_cast<PacingPage*>(page)->nics) {
      nic.egress.set_rate(bytes_per_second, now_ns());
      nic.ingress.set_rate(bytes_per_second, now_ns());
    }
  };
  Result<std::unique_ptr<HostPage>> page = HostPage::open(kKind, host, begin, merge);
  if (!page.ok()) return page.status();
  return std::unique_ptr<Pacing>(new Pacing(std::move(*page)));
}

Result<Pacing*> Pacing::for_this_host() {
  const double rate = settings::nic_rate();
  if (rate <= 0) return static_cast<Pacing*>(nullptr);
  auto& mutex = per_process([] { return new std::mutex; });
  auto& known = per_process([] { return new std::map<std::string, std::unique_ptr<Pacing>>; });
  const std::lock_guard lock(mutex);
  std::unique_ptr<Pacing>& pacing = known[host_identity()];
  if (pacing == nullptr) {
    Result<std::unique_ptr<Pacing>> opened = open(host_identity(), static_cast<uint64_t>(rate));
    if (!opened.ok()) return opened.status();
    pacing = std::move(*opened);
  }
  return pacing.get();
}

}  // namespace theseus
