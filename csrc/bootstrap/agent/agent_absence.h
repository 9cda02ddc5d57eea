// Tells `theseus status` why a job has no agent on this host, in that agent's place (theseus_py/agent/ipc/absence.py).
//
// One process of the host listens at the agent's name with "-absent" behind it. To each connection of its own user it
// sends three texts (job, host, reason) and closes it; it reads nothing. Nothing is left when the process ends.
#pragma once

#include <string>

#include "bootstrap/socket.h"

namespace theseus {

class AgentAbsence {
 public:
  // Listens, unless another process does, and answers waiting connections. Never blocks.
  void answer(const std::string& job, const std::string& host, const std::string& reason);
  bool is_told() const { return listener_.valid(); }
  void end() { listener_.close(); }

 private:
  Socket listener_;
};

}  // namespace theseus
