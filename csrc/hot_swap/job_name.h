// The name under which this process finds its agent.
//
// Processes that share a communicator belong to one job, but may have met under different names: an unnamed job is
// named after each process's first communicator. So a process takes every name that it hears of and that precedes its
// own, and all processes that communicators connect end with the same one.
//
// A job that the user has named, and that is running, stays apart: see links_jobs().
#pragma once

#include <cstdint>
#include <span>
#include <string>

#include "transport/peer.h"

namespace theseus {

struct JobName {
  std::string text;        // empty: none yet
  bool generated = false;  // a name from THESEUS_JOB_ID precedes a generated one
  uint64_t since_ns = 0;   // wall clock; the older name precedes, so that a running job keeps its name
};

// Whether `theseus run` has drawn the name (theseus_py/cli/run.py).
bool is_name_of_run(const std::string& name);
// False for such a name and for a communicator's id, which may differ inside one job.
bool is_given_name(const std::string& name);
// Fills in the job of this process's own record.
void describe_job(Peer& self);
// Whether these ranks are of several jobs that keep their own names, agents and records. The agents then do not hear of
// the communicator's hosts, and it follows no log.
bool links_jobs(std::span<const Peer> peers);
// Says so once in this process.
void tell_of_linked_jobs(const std::string& own, const std::string& other);

JobName job_name_of_process();
// Takes the name if the process has none.
void assume_job_name(const JobName& name);
// Takes the name if it precedes that of the process. Returns the process's name.
JobName merge_job_name(const JobName& name);

// Whether `rank` prints what concerns a whole communicator, so that it appears once in the output of each job.
bool is_first_of_its_job(std::span<const Peer> peers, int rank);

}  // namespace theseus
