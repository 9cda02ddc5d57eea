// Gets this job's LEVELLER level from the host's agent (leveller/jobs/theseus.py).
//
// The watch thread does all the work, so no request waits for an agent. A new level applies to live connections at
// once, and needs no agreement because it changes no result. If the agent ends, the job loses its level.
#pragma once

#include <cstdint>
#include <string>

namespace theseus {

class JobLevelClient {
 public:
  // Starts looking for an agent, if this process belongs to a named job (LEVELLER_JOB). Idempotent. `socket_name`: the
  // agent's socket, in the abstract namespace.
  static void start(const std::string& socket_name = "theseus-leveller");
};

// Identifies the job among those on this host: by name, else by the launcher, since the ranks of one launcher are one
// job.
uint32_t job_number();

}  // namespace theseus
