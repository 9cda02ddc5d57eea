// The check that the net plugin must pass before it carries a job's data, and its stored verdicts.
#pragma once

#include <span>
#include <string>
#include <vector>

#include "drivers/cuda/api.h"
#include "drivers/nccl/net_plugin.h"
#include "engines/nccl/network/check_message.h"
#include "ranks/rank_control.h"

namespace theseus {

// The ranks that check together with `rank`: those of two hosts, or of the last three. `hosts`: the
// host_numbers() of at least two.
std::vector<int> check_group(std::span<const int> hosts, int rank);

// Collective. Only groups in which a GPU has no verdict run the check. The result is the same on all ranks: Passed,
// with the bandwidths if they were measured, or a failure as a clause. It is an error only if an exchange fails.
Result<CheckMessage> check_net_plugin(RankControl& control, const Team& team, const cuda::DeviceInfo& gpu,
                                      const nccl::NetSurvey& survey, const Deadline& deadline);

}  // namespace theseus
