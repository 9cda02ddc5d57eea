#include "engines/program/rail_loads.h"

#include <algorithm>
#include <map>
#include <utility>

namespace theseus {

std::vector<float> rail_loads(const RankPlan& part) {
  std::map<std::pair<int, int>, int> messages;  // by peer and rail
  std::map<int, int> most;                      // by peer
  for (const ThreadBlock& block : part.thread_blocks) {
    for (const Instruction& instruction : block.instructions) {
      if (instruction.send < 0) continue;
      const Connection& connection = part.connections[static_cast<size_t>(instruction.send)];
      most[connection.peer] = std::max(most[connection.peer], ++messages[{connection.peer, connection.rail}]);
    }
  }
  std::vector<float> loads;
  loads.reserve(part.connections.size());
  for (const Connection& connection : part.connections) {
    const int own = connection.outgoing ? messages[{connection.peer, connection.rail}] : 0;
    loads.push_back(own == 0 ? 1 : static_cast<float>(own) / static_cast<float>(most[connection.peer]));
  }
  return loads;
}

}  // namespace theseus
