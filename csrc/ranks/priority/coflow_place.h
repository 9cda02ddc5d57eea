// A thread's position in its job, as a framework's hooks detect it.
#pragma once

#include "priority/coflow.h"

namespace theseus {

// Sets the defaults for the fields that the thread's tag (exchange_coflow) leaves unset, and returns the previous ones.
// Unlike a tag they are not scoped, and stay until the next call: hooks see where a computation begins, but not always
// where it ends.
CoflowTag exchange_place(const CoflowTag& place);

}  // namespace theseus
