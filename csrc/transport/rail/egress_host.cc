#include <map>
#include <mutex>

#include "base/log.h"
#include "base/os/per_process.h"
#include "bootstrap/interfaces.h"
#include "transport/rail/egress.h"

namespace theseus {

struct Egress::Page {
  static constexpr uint64_t kMagic = 0x3152474553454854;  // "THESEGR1"
  uint64_t magic;
  EgressRail rails[kRails];
};

Egress::Egress(std::unique_ptr<HostPage> shared) : shared_(std::move(shared)) {
  if (shared_ == nullptr) own_ = std::make_unique<Page>();
}

Egress::~Egress() = default;

EgressRail& Egress::rail(int rail) {
  Page& page = own_ != nullptr ? *own_ : *static_cast<Page*>(shared_->memory());
  return page.rails[static_cast<unsigned>(rail) % kRails];
}

// Leases are renewed all the time, so nothing has to be carried over from one page to another.
Result<std::unique_ptr<Egress>> Egress::open(const std::string& host) {
  constexpr HostPage::Kind kKind{"theseus-egress", "the page of what waits for network interfaces", sizeof(Page),
                                 Page::kMagic};
  Result<std::unique_ptr<HostPage>> page = HostPage::open(kKind, host, [](void*) {}, [](const void*, void*) {});
  if (!page.ok()) return page.status();
  return std::unique_ptr<Egress>(new Egress(std::move(*page)));
}

Egress& Egress::for_this_host() {
  auto& mutex = per_process([] { return new std::mutex; });
  auto& known = per_process([] { return new std::map<std::string, std::unique_ptr<Egress>>; });
  const std::lock_guard lock(mutex);
  std::unique_ptr<Egress>& egress = known[host_identity()];
  if (egress == nullptr) {
    Result<std::unique_ptr<Egress>> opened = open(host_identity());
    if (!opened.ok()) {
      THESEUS_WARN(opened.status().message() + ": processes of this host do not yield to each other");
      opened = std::unique_ptr<Egress>(new Egress(nullptr));
    }
    egress = std::move(*opened);
  }
  return *egress;
}

}  // namespace theseus
