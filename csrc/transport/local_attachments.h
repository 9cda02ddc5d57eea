// Reads from the kernel how the NICs of this process are attached.
#pragma once

#include <optional>
#include <vector>

#include "bootstrap/routing.h"
#include "transport/process_nics.h"

namespace theseus {

class LocalAttachments {
 public:
  // `nics`: how many the process has. With one there is nothing to choose, so the routes are not read.
  LocalAttachments(std::vector<Interface> interfaces, size_t nics)
      : interfaces_(std::move(interfaces)), routes_(nics > 1 ? list_routes() : std::nullopt) {}

  Attachment of_interface(const ProcessNic& nic) const;
  Attachment of_port(const ProcessNic& nic) const;

 private:
  Attachment at(const Address& address) const;
  bool is_confined(const Interface& interface, const InterfaceAddress& own) const;

  const std::vector<Interface> interfaces_;
  const std::optional<std::vector<KernelRoute>> routes_;
};

}  // namespace theseus
