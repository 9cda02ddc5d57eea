// Where a thread is in its job, as found out by hooks of a framework.
#pragma once

#include "priority/coflow.h"

namespace theseus {

// Sets what the calling thread's requests are part of where exchange_coflow() does not say otherwise, field by field;
// returns what it was before. Unlike that one it stays as it is until somebody says something else: hooks are told
// where a computation begins, but not always where it ends.
CoflowTag exchange_place(const CoflowTag& place);

}  // namespace theseus
