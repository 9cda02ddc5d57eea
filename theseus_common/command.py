"""What the four commands share: how they are set up, and how an error becomes one sentence and an exit code."""

from __future__ import annotations

import io
import sys
from collections.abc import Sequence

import typer

from theseus_common.console import err, styled

__all__ = ["Failure", "new_app", "run_app"]


class Failure(Exception):
    """Ends a command with one sentence for the user. `details` are lines that explain it, printed before."""

    def __init__(self, message: str, details: Sequence[str] = (), exit_code: int = 1) -> None:
        super().__init__(message)
        self.details = list(details)
        self.exit_code = exit_code


def new_app(name: str, summary: str) -> typer.Typer:
    """Returns a command without subcommands."""
    return typer.Typer(
        name=name,
        help=summary,
        no_args_is_help=True,
        add_completion=False,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )


def run_app(app: typer.Typer, arguments: Sequence[str] | None) -> int:
    """Runs a command. Returns 0 (success), 1 (failure), 2 (invalid usage) or 130 (interrupted)."""
    words = list(sys.argv[1:] if arguments is None else arguments)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # a name that the locale lacks must not end the command
    try:
        code = app(args=words, prog_name=app.info.name, standalone_mode=False)
        return code if isinstance(code, int) else 0
    except BrokenPipeError:  # `theseus env | head`: the reader has gone
        sys.stderr.close()
        return 1
    except (Exception, KeyboardInterrupt) as error:
        failure = _failure_of(error, _command_of(app, words))
    sys.stdout.flush()
    for line in failure.details:
        err.print(styled((f"  | {line}", "dim")))
    if str(failure):
        err.print(styled((f"{app.info.name}:", "bold red"), f" {failure}"))
    return failure.exit_code


def _failure_of(error: BaseException, command: str) -> Failure:
    if isinstance(error, Failure):
        return error
    if isinstance(error, OSError) and error.filename is not None:
        return Failure(f"{error.filename}: {error.strerror}", exit_code=2)
    if isinstance(error, (ValueError, OSError)):
        return Failure(str(error), exit_code=2)
    if isinstance(error, (KeyboardInterrupt, typer.Abort)):
        return Failure("interrupted", exit_code=130)
    if isinstance(error, MemoryError):
        return Failure("out of memory: the input is too large for this machine")
    # Errors of the option parser. typer vendors their classes in a module that changes between releases.
    if hasattr(error, "format_message"):
        message = error.format_message().strip().rstrip(".")  # empty where the help has been printed
        return Failure(message and f"{message}; see: {command} --help", exit_code=2)
    return Failure(f"{type(error).__name__}: {error}")


def _command_of(app: typer.Typer, words: Sequence[str]) -> str:
    names = {command.name for command in app.registered_commands}
    names |= {group.typer_instance.info.name for group in app.registered_groups if group.typer_instance is not None}
    return f"{app.info.name} {words[0]}" if words and words[0] in names else str(app.info.name)
