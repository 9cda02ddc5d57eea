"""Output and errors of the commands."""

from flowsim._support.command import Failure
from flowsim._support.console import out, say, table_of

__all__ = ["Failure", "out", "say", "table_of"]
