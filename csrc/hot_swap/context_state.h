// A rank's progress in the job's context, as `theseus status` shows it.
#pragma once

#include <cstdint>

namespace theseus {

struct ContextState {
  uint64_t log_id = 0;     // 0: no log yet
  uint64_t read = 0;       // log records that this rank had read at the last agreement
  uint64_t installed = 0;  // log records that all ranks agreed on
  uint64_t epoch = 0;      // changes of the installed context
  uint64_t agreements = 0;
  uint64_t agreement_ns = 0;  // total over all agreements, from this rank's joining to the decision
  uint64_t messages = 0;      // agreement messages that this rank sent
  uint32_t next_k = 0;        // requests until the next agreement is installed
  int held_back_by = -1;      // a rank that kept the last candidate from being installed
};

}  // namespace theseus
