"""Writes the pages of docs/reference that are generated from the code: `python docs/generate.py`, or `make docs`."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from generator import commands, csrc, monitoring, python_api

REFERENCE = Path(__file__).resolve().parent / "reference"


def pages() -> dict[str, str]:
    """Return the text of every generated page, by its path under docs/reference."""
    return {
        "settings.md": csrc.settings_page(),
        "nccl-api.md": csrc.nccl_api_page(),
        "c-api.md": csrc.c_api_page(),
        "algorithms.md": csrc.algorithms_page(),
        "metrics.md": monitoring.metrics_page(),
        "record.md": monitoring.record_page(),
        "commands.md": commands.commands_page(),
        **{f"python/{package}.md": python_api.python_page(package) for package in python_api.PUBLIC_MODULES},
    }


def main() -> int:
    """Write the stale pages, or with --check only name them; return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing; exit with 1 if a page is stale")
    parser.add_argument("--output", type=Path, default=REFERENCE, help="the folder for the pages")
    options = parser.parse_args()
    status = 0
    for name, text in pages().items():
        file = options.output / name
        if file.exists() and file.read_text() == text:
            continue
        if options.check:
            print(f"{file} is stale: run python docs/generate.py", file=sys.stderr)
            status = 1
        else:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
            print(f"wrote {file}")
    return status


if __name__ == "__main__":
    sys.exit(main())
