#include "transport/local_attachments.h"

namespace theseus {

Attachment LocalAttachments::of_interface(const ProcessNic& nic) const {
  Attachment attachment = at(nic.nic.addresses.front());
  attachment.name = nic.nic.name;
  attachment.origin = nic.origin;
  attachment.down |= nic.port != nullptr && !nic.port->up();
  return attachment;
}

Attachment LocalAttachments::of_port(const ProcessNic& nic) const {
  const Result<verbs::PortAddress> own = nic.port->address();
  const Result<Address> gid = Address::parse(own.ok() && own->ethernet ? verbs::text_of(own->gid) : "");
  Attachment attachment = gid.ok() ? at(*gid) : Attachment();
  attachment.name = nic.port->name();
  attachment.origin = nic.origin;
  attachment.down = !own.ok();
  attachment.megabits = nic.port->megabits();
  return attachment;
}

Attachment LocalAttachments::at(const Address& address) const {
  for (const Interface& interface : interfaces_) {
    for (const InterfaceAddress& own : interface.addresses) {
      if (!own.address.same_ip(address)) continue;
      return {.name = {},
              .address = address,
              .prefix = static_cast<uint8_t>(own.prefix_length),
              .confined = is_confined(interface, own),
              .down = !interface.running,
              .megabits = interface.megabits};
    }
  }
  return {.name = {}, .address = address};
}

// An interface that is down has lost its routes, and an address on lo or on a dummy is reached through others.
bool LocalAttachments::is_confined(const Interface& interface, const InterfaceAddress& own) const {
  if (!routes_.has_value() || !interface.running || interface.kind == Interface::Kind::Overlay) return false;
  bool has_subnet = false;
  for (const KernelRoute& route : *routes_) {
    if (route.interface != interface.name || route.destination.family() != own.address.family()) continue;
    const bool inside =
        route.prefix_length >= own.prefix_length && route.destination.in_subnet(own.address, own.prefix_length);
    if (!inside && !route.destination.is_link_local()) return false;
    has_subnet |= inside;
  }
  return has_subnet && interface.name != "lo";
}

}  // namespace theseus
