"""Where the commands print."""

from theseus_common.console import out, say, warn

__all__ = ["out", "say", "warn"]
