// The level that LEVELLER gives this process's job, from the agent of this host (leveller/jobs/theseus.py).
//
// All of it happens on the watch thread: no request waits for an agent. A new level holds for live connections at once;
// nobody has to agree on it, as it changes no result. Where the agent ends, the job has no level any more.
#pragma once

#include <cstdint>
#include <string>

namespace theseus {

class JobLevelClient {
 public:
  // Looks for an agent from now on, where this process belongs to a job with a name (LEVELLER_JOB). Later calls change
  // nothing. `socket_name`: the agent's, in the abstract namespace.
  static void start(const std::string& socket_name = "theseus-leveller");
};

// Tells the jobs on a host apart: by name, else by who started them, as ranks that one launcher starts are one job.
uint32_t job_number();

}  // namespace theseus
