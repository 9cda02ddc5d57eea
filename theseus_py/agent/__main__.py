"""`python -m theseus_py.agent --job J --host H`: how ranks start the agent. `theseus agent` is for users."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from theseus_py.agent.main import Options, run


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs until the job's last local rank has exited. Returns 0, also if another agent already runs; 1 on failure."""
    parser = argparse.ArgumentParser(prog="theseus_py.agent", description=__doc__, allow_abbrev=False)
    parser.add_argument("--job", required=True, help="name of the job")
    parser.add_argument("--host", required=True, help="name of this host, as the ranks know it")
    parser.add_argument("--port", type=int, default=0, help="port for the other agents (0: any free port)")
    parser.add_argument("--keep", action="store_true", help="keep the state folder on exit")
    parser.add_argument("--stay", action="store_true", help="keep running after the last rank has exited")
    chosen = parser.parse_args(arguments)
    return run(Options(chosen.job, chosen.host, chosen.port, chosen.keep, chosen.stay))


if __name__ == "__main__":
    sys.exit(main())
