"""Asks the kernel and the drivers. Any call may hang, so none runs in the event loop."""
