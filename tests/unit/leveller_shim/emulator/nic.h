// The devices of the emulated libibverbs, as the environment describes them (README.md).
#pragma once

#include <deque>
#include <string>

#include "unit/leveller_shim/emulator/core/objects.h"
#include "unit/leveller_shim/program/links.h"

namespace theseus::emulated {

// 0 if it is not set.
int number_from(const char* variable);
[[noreturn]] void give_up(const std::string& why);

// Neighbouring hosts support different options, so a pair shows whether it has negotiated.
inline uint32_t ece_options_of(int host) { return host % 2 == 0 ? 0b0111U : 0b1110U; }

struct Nic : Device {
  std::string interface;  // on the testbed
  LinkState link = LinkState::Up;
  int allowance = 0;  // of packets, while it is slow
  EmulatedTraffic traffic;
  EmulatedSideTraffic side_traffic;

  void set_link(LinkState state);
  // Takes the link's state from the interface, if it has one.
  void follow_interface();
  // Adds a chain of requests to the traffic.
  void count(const ibv_qp& pair, bool is_loopback, const ibv_send_wr* request);
};

inline Nic& nic_of(const ibv_context* context) { return *static_cast<Nic*>(context->device); }

std::deque<Nic> make_nics();

}  // namespace theseus::emulated
