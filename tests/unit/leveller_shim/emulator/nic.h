// The devices of the emulated libibverbs, as the environment describes them (README.md).
#pragma once

#include <infiniband/verbs.h>

#include <deque>
#include <string>
#include <vector>

#include "unit/leveller_shim/program/links.h"

namespace theseus::emulated {

// 0 if it is not set.
int number_from(const char* variable);
[[noreturn]] void give_up(const std::string& why);

struct Nic : ibv_device {
  int host = 0;
  int rail = 0;
  std::string interface;  // on the testbed
  ibv_gid gid{};
  int gid_index = 0;  // the entries before it are empty
  uint8_t link_layer = IBV_LINK_LAYER_ETHERNET;
  uint8_t speed = 1;  // of each of four lanes, as in ibv_port_attr
  LinkState link = LinkState::Up;
  int allowance = 0;  // of packets, while it is slow
  EmulatedTraffic traffic;
  EmulatedSideTraffic side_traffic;
  std::vector<ibv_context*> contexts;

  __be64 guid() const;
  uint16_t lid() const;
  // Neighbouring hosts support different options, so a pair shows whether it has negotiated.
  ibv_ece ece() const;
  bool has_address(const ibv_ah_attr& address) const;
  void set_link(LinkState state);
  // Takes the link's state from the interface, if it has one.
  void follow_interface();
  // Adds a chain of requests to the traffic.
  void count(const ibv_qp& pair, bool is_loopback, const ibv_send_wr* request);
};

inline Nic& nic_of(const ibv_context* context) { return *static_cast<Nic*>(context->device); }

std::deque<Nic> make_nics();

}  // namespace theseus::emulated
