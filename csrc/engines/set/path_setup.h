// Connects the ranks of a data path, once they know each other and the control plane is there.
#pragma once

#include <memory>

#include "engines/set/data_path.h"
#include "ranks/comm_config.h"

namespace theseus {

// Fills in the team's topology from its peers.
void derive_topology(Team& team);

// The ranks' records and the topology, as a data path begins with them.
void prepare_team(Team& team);

// Collective. Opens the team's links, and makes `path` of them, with its engine, ready for calls. The caller keeps
// `path` also after an error. `config`: what this rank has described itself by.
Status set_up_path(std::unique_ptr<DataPath>& path, Team& team, const SharedParts& shared, const CommConfig& config,
                   const Deadline& deadline);

}  // namespace theseus
