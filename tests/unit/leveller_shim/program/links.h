// What the emulated libibverbs offers beyond the real one. Devices are given by name.
#pragma once

enum class LinkState {
  Up,
  Silent,  // packets vanish, and no port says so
  Down,
};

extern "C" {
void emulated_verbs_set_link(const char* name, LinkState state);
// The ibv_context of a new device, "unlisted", that no list has and that carries nothing.
void* emulated_verbs_open_unlisted(int transport, int link_layer);
// Of such a device.
void emulated_verbs_move_gid(void* context, int index);
// Other threads than the caller's wait in the creation of a queue pair on this device, as behind busy firmware.
void emulated_verbs_stall(const char* name);
// Returns how many queue pairs, of any device, were both made and destroyed during the stall.
int emulated_verbs_end_stall();
// Returns when all packets have arrived and been acknowledged.
void emulated_verbs_deliver();
// A bit for each class selector (DSCP / 8) that one of the device's queue pairs has last sent with.
int emulated_verbs_classes(const char* name);
}
