// What the emulated libibverbs offers beyond the real one. Devices are given by name.
#pragma once

#include <cstdint>

enum class LinkState {
  Up,
  Silent,  // packets vanish, and no port says so
  Down,
  Deaf,  // packets to it vanish, and its own arrive
  Held,  // packets to it wait until it is up again
  Slow,  // it takes a packet each millisecond, and those of loopback pairs at once
  Cut,   // as Silent, but the card lives: loopback pairs, which are connected to themselves, still work
};

// What a device has sent. A write of data has an immediate value other than 0, or is chained to a write with one.
struct EmulatedTraffic {
  uint64_t writes = 0;  // of data, to another pair
  uint64_t bytes = 0;   // of those
  uint64_t from = 0;    // this and the next two: of the last one
  uint64_t to = 0;
  uint64_t pair = 0;
  uint64_t reads = 0;
};

// The bytes that it has moved in other ways.
struct EmulatedSideTraffic {
  uint64_t padding = 0;     // with the immediate value 0
  uint64_t copied = 0;      // over loopback pairs
  uint64_t to_far_gpu = 0;  // this and the next: by any pair, under VERBS_GPU_SWITCHES
  uint64_t from_far_gpu = 0;
};

extern "C" {
void emulated_verbs_set_link(const char* name, LinkState state);
void emulated_verbs_traffic(const char* name, EmulatedTraffic* traffic);
void emulated_verbs_side_traffic(const char* name, EmulatedSideTraffic* traffic);
// The access flags with which the device has this byte registered, and in which domain; -1: it has not.
int emulated_verbs_access(const char* name, const void* address, void** domain);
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
