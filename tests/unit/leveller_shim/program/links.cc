// Makes the functions of ../emulator/core/libibverbs.cc a libibverbs.so.1 on real cables, with the calls of links.h.
#include "links.h"

#include <cstring>

#include "unit/leveller_shim/emulator/hardware.h"

namespace {

using theseus::emulated::Hardware;
using theseus::emulated::Nic;
using theseus::emulated::nic_of;

Hardware& hardware() {
  static Hardware& made = *new Hardware;
  return made;
}

template <typename Call>
void with_nic(const char* name, const Call& call) {
  const std::lock_guard lock(hardware());
  for (Nic& nic : hardware().nics) {
    if (std::strcmp(nic.name, name) == 0) call(nic);
  }
}

}  // namespace

theseus::emulated::Core& theseus::emulated::core_of_process() { return hardware(); }

extern "C" {

void emulated_verbs_set_link(const char* name, LinkState state) {
  with_nic(name, [&](Nic& nic) { nic.set_link(state); });
}

void emulated_verbs_traffic(const char* name, EmulatedTraffic* traffic) {
  with_nic(name, [&](const Nic& nic) { *traffic = nic.traffic; });
}

void emulated_verbs_side_traffic(const char* name, EmulatedSideTraffic* traffic) {
  with_nic(name, [&](const Nic& nic) { *traffic = nic.side_traffic; });
}

int emulated_verbs_access(const char* name, const void* address, void** domain) {
  const std::lock_guard lock(hardware());
  const theseus::emulated::Region* const region = hardware().region_at(name, address);
  if (region == nullptr) return -1;
  *domain = region->pd;
  return region->access;
}

void* emulated_verbs_open_unlisted(int transport, int link_layer) {
  static auto& all = *new std::deque<Nic>;
  Nic& nic = all.emplace_back();
  std::string("unlisted").copy(nic.name, sizeof nic.name - 1);
  nic.transport_type = static_cast<ibv_transport_type>(transport);
  nic.link_layer = static_cast<uint8_t>(link_layer);
  nic.gid = hardware().nics.front().gid;
  nic.ece_options = theseus::emulated::ece_options_of(nic.host);
  return ibv_open_device(&nic);
}

void emulated_verbs_move_gid(void* context, int index) { nic_of(static_cast<ibv_context*>(context)).gid_index = index; }

void emulated_verbs_stall(const char* name) {
  const std::lock_guard lock(hardware());
  hardware().stall = {name, std::this_thread::get_id()};
}

int emulated_verbs_end_stall() {
  const std::lock_guard lock(hardware());
  hardware().stall.nic.clear();
  return hardware().stall.pairs_destroyed;
}

void emulated_verbs_deliver() {
  const std::lock_guard lock(hardware());
  hardware().deliver_all();
}

int emulated_verbs_classes(const char* name) {
  const std::lock_guard lock(hardware());
  int selectors = 0;
  for (const auto& [pair, route] : hardware().routes) {
    if (std::strcmp(pair->context->device->name, name) == 0) selectors |= 1 << (hardware().sent_class(pair) >> 5);
  }
  return selectors;
}

}  // extern "C"
