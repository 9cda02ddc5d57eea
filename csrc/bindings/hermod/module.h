// Declarations shared by the files of this folder.
#pragma once

#include <Python.h>

#include "priority/coflow.h"

namespace theseus::hermod {

// Adds `coflow()`, `current()` and the type that both return. Written against Python's own API, since every tagged
// request passes here: with pybind11 a `with` statement costs three times as much. False: an exception is set.
bool add_coflow(PyObject* module);

// "ep", "pp", "dp", "param" or None. False: a ValueError that names them is set.
bool read_type(PyObject* value, CoflowType& type);

}  // namespace theseus::hermod
