"""Redirects cuda-bindings to the emulated runtime, if that is preloaded. Run it before importing CuPy.

From 14.3 on, CuPy calls the runtime that is linked into cuda-bindings. That library has no symbol table for
redirect.cc, but hands out its functions in Cython's capsules, whose pointers can be replaced.
"""

import contextlib
import ctypes

preloaded = ctypes.CDLL(None)
if hasattr(preloaded, "fake_skipped_launches"):
    with contextlib.suppress(ModuleNotFoundError):  # an older CuPy
        from cuda.bindings import cyruntime

        for name, capsule in cyruntime.__pyx_capi__.items():
            if function := getattr(preloaded, f"{name}_cuda12", None) or getattr(preloaded, name, None):
                ctypes.pythonapi.PyCapsule_SetPointer(ctypes.py_object(capsule), function)
