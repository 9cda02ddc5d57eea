// Writes attributes, values and schedules to the job's context from inside the job. No request waits for it.
#pragma once

#include <memory>
#include <string>

#include "base/result.h"
#include "base/work.h"
#include "context/record.h"

namespace theseus {

// Sends a record to the node's agent. The work ends when a majority of the log's voters has the record, or with an
// error: InvalidArgument (a malformed record, a name in use, a policy that does not parse, an incorrect plan), or
// SystemError or Timeout (no agent, no quorum). `plan`: the plan file of a ScheduleDefinition that names neither a plan
// nor an algorithm; its hash and length are filled in.
std::shared_ptr<Work> publish(Record record, const std::string& plan = {});

// Waits until every record that this process published is accepted or refused. Returns the first refusal since the last
// call, if any.
Status publish_sync(double seconds);

}  // namespace theseus
