// How a failing Status becomes a Python exception here: ValueError for a wrong argument, resccl.LimitError for an
// exceeded limit, RuntimeError for the rest. This module's own translator (bind_errors.cc) takes precedence.
#pragma once

#include "bindings/errors.h"

namespace theseus::resccl {

using bindings::check;
using bindings::StatusError;
using bindings::take;

}  // namespace theseus::resccl
