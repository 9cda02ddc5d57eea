// What a launcher's variables tell of the whole job, where no communicator spans the job.
#pragma once

#include <algorithm>
#include <cstdlib>
#include <initializer_list>
#include <string_view>
#include <utility>

namespace theseus::nccl {

// This process prints the job's notices. Also true without a known launcher.
inline bool is_first_rank_of_launcher() {
  for (const char* variable : {"RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID"}) {
    const char* const rank = std::getenv(variable);
    if (rank != nullptr && *rank != '\0') return std::string_view(rank) == "0";
  }
  return true;
}

// `known_local`: so many ranks are on this host for certain.
inline bool launcher_may_span_hosts(int known_local) {
  const auto number = [](const char* variable) {
    const char* const text = std::getenv(variable);
    return text == nullptr ? 0 : std::strtol(text, nullptr, 10);
  };
  for (const auto& [all, local] :
       {std::pair("WORLD_SIZE", "LOCAL_WORLD_SIZE"), std::pair("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE"),
        std::pair("PMI_SIZE", "MPI_LOCALNRANKS")}) {
    if (number(all) > 0) return number(all) > std::max<long>(number(local), known_local);
  }
  return number("SLURM_NNODES") > 1;
}

}  // namespace theseus::nccl
