// A second set of connections between the ranks of a communicator (CommConfig::side_links), for messages that must
// neither wait for its collectives nor hold them up. It shares the communicator's control plane, so it costs no
// further rendezvous and knows the same departures.
#pragma once

#include <memory>

#include "bootstrap/control/departures.h"
#include "engines/host/transfers/routes.h"
#include "observe/call_page.h"
#include "runtime/communicator.h"

namespace theseus {

// The communicator owns them. Its user takes the links from one thread at a time, and stops before the communicator
// ends.
struct SideLinks {
  Links* links = nullptr;  // null with one rank, as are the departures
  const Departures* departures = nullptr;
  Routes routes;
  CallRecorder* calls = nullptr;
};
SideLinks side_links_of(Communicator& communicator);
// Waits until other hosts have what all links of the communicator have lent (MultiRail::deliver). Once links are
// closed, they no longer resend what a failing connection has taken but not delivered.
Status deliver_last_messages(Communicator& communicator);

}  // namespace theseus
