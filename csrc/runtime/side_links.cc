#include "runtime/side_links.h"

#include "runtime/impl.h"

namespace theseus {

SideLinks side_links_of(Communicator& communicator) {
  const Communicator::Impl& impl = CommunicatorAccess::impl(communicator);
  return {impl.side_links.get(), impl.departures.get()};
}

}  // namespace theseus
