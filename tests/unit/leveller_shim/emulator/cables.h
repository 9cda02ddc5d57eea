// How packets reach the queue pairs of other processes.
#pragma once

#include <memory>
#include <optional>

#include "unit/leveller_shim/emulator/emu.h"
#include "unit/leveller_shim/emulator/nic.h"

namespace theseus::emulated {

class Cables {
 public:
  virtual ~Cables() = default;

  // The number of a new queue pair, by which other processes find it. Without one, errno says why.
  virtual std::optional<uint32_t> add(const Nic& nic) = 0;
  virtual void connect(uint32_t /*pair*/, const ibv_ah_attr& /*peer*/) {}
  virtual void remove(uint32_t /*pair*/) {}

  virtual void send(uint32_t to, std::vector<char> packet) = 0;
  // Sends what send() has kept.
  virtual void flush() {}
  // Returns when a packet has come, at the latest. The only call that needs no lock.
  virtual void wait(int milliseconds) = 0;
  virtual void receive(EmulatedVerbs& verbs) = 0;
};

// A Unix socket for each process of VERBS_WIRE.
std::unique_ptr<Cables> local_cables();
// A UDP socket for each queue pair, on its NIC's interface.
std::unique_ptr<Cables> testbed_cables();

}  // namespace theseus::emulated
