"""The testbed's exception."""

from __future__ import annotations


class TestbedError(RuntimeError):
    """A testbed operation failed. The message says which and why."""

    __test__ = False  # not a class of tests, whatever pytest makes of its name
