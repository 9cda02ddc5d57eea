"""Output and errors of the commands."""

from theseus_common.command import Failure
from theseus_common.console import out, say, table_of

__all__ = ["Failure", "out", "say", "table_of"]
