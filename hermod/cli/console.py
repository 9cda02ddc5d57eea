"""Where the commands print."""

from flowsim._support.console import out, say, warn

__all__ = ["out", "say", "warn"]
