// The name under which this process finds its agent.
//
// Processes that share a communicator belong to one job, but may have met under different names: an unnamed job is
// named after each process's first communicator. So a process takes every name that it hears of and that precedes its
// own, and all processes that communicators connect end with the same one.
#pragma once

#include <cstdint>
#include <string>

namespace theseus {

struct JobName {
  std::string text;        // empty: none yet
  bool generated = false;  // a name from THESEUS_JOB_ID precedes a generated one
  uint64_t since_ns = 0;   // wall clock; the older name precedes, so that a running job keeps its name
};

JobName job_name_of_process();
// Takes the name if the process has none.
void assume_job_name(const JobName& name);
// Takes the name if it precedes that of the process. Returns the process's name.
JobName merge_job_name(const JobName& name);

}  // namespace theseus
