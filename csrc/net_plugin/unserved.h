// The features of NCCL's own transports that ours lack.
#pragma once

#include <string>

#include "net_plugin/device.h"
#include "net_plugin/process.h"

namespace theseus::nccl_net {

// One that this job would use, in words, with the setting that turns it off; empty if there is none.
std::string unserved_feature(const Process& process);
// The same for one of this host's ports, which other hosts may lack.
std::string unserved_by_ports(const Process& process);
// The same for one that is no reason to leave the job to NCCL. `release`: NCCL's.
std::string minor_unserved_feature(const Process& process, const Devices& devices, int release);
// See nccl::NetSurvey::hides_gin.
bool hides_gin(const Process& process, int release);

// A numeric setting as NCCL reads it.
long number_of_nccl(const char* name, long otherwise);

// One line for the whole job, from its first rank; or from each process, for what may differ between hosts. Neither
// repeats a line.
void warn_job_once(const std::string& line);
void warn_process_once(const std::string& line);
// Before each send over the site's plugin, since tags and levels may begin at any time.
void warn_of_lost_priorities(const std::string& plugin);

}  // namespace theseus::nccl_net
