"""Runs a short suite on releases of PyTorch, with both adapters: python tests/torch/releases.py [RELEASE ...].

uv installs each release into a venv of its own under build/torch, which sees this environment's other packages. Without
arguments, all releases run. A run with the default number of programs writes its rows into the PyTorch guide. A cell
that is not "ok" fails the run, except FSDP2 in the releases of FSDP2_NEEDS_GPUS, where gloo must fail too. Releases
with the reconfigure interface also run the scenes of deaths.py.
"""

import argparse
import importlib.metadata
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from pool import Pool

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
GUIDE = ROOT / "docs" / "guides" / "pytorch.md"
RELEASES = ("2.4.1", "2.6.0", "2.9.1", "2.13.0", "2.14.1", "2.15.0", "2.16.0")
FSDP2_NEEDS_GPUS = ("2.4.1", "2.6.0")
ALIASES = {"oldest": RELEASES[0], "newest": RELEASES[-1]}
ADAPTERS = ("compiled", "python")
OK, NOT_ON_GLOO = "ok", "n/a"
# The backend that the ranks ask for, a module of cases, and which of those.
COLUMNS = {
    "DDP": ("theseus", "cases_training", r"ddp_\w+"),
    "FSDP2": ("theseus", "cases_training", r"fsdp2_equals\w+"),
    "point-to-point": ("theseus", "cases_messages", r"\w+"),
    "Hermod": ("theseus", "cases_tags", r"ddp\w*|experts"),
    "`--replace-gloo`": ("gloo", "cases_gloo", r"\w+"),
}
PROGRAMS = "drawn programs"


def own_release():
    return importlib.metadata.version("torch").partition("+")[0]


def python_of(release):
    """Return an interpreter that has this release."""
    if own_release() == release:
        return sys.executable
    uv = shutil.which("uv", path=os.pathsep.join([sysconfig.get_path("scripts"), os.environ["PATH"]]))
    if uv is None:
        sys.exit("uv is missing: pip install uv")
    venv = ROOT / "build" / "torch" / f"{release}-{sys.implementation.cache_tag}"
    python = venv / "bin" / "python"
    subprocess.run([uv, "venv", "--quiet", "--allow-existing", "--python", sys.executable, venv], check=True)
    if subprocess.run([uv, "pip", "install", "--quiet", "--python", python, f"torch=={release}"]).returncode != 0:
        sys.exit(f"torch {release} cannot be installed; if it has no build for this Python, run make old-test-torch")
    [packages] = venv.glob("lib/python*/site-packages")
    (packages / "project.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n")
    return python


def failure_of(pools, settings, module, cases):
    """Run cases on the ranks with these settings; return the first failure's text."""
    key = tuple(settings.items())
    try:
        if key not in pools:
            pools[key] = Pool(2, **settings)
        for case in cases:
            pools[key].run(module, case, timeout=200)
    except AssertionError as error:
        if key in pools:
            pools.pop(key).close(kill=True)
        return str(error)
    return None


def cells_of(adapter, programs):
    """Return a row of the table for this interpreter's torch, and why cells have failed."""
    cells, pools, failures = {}, {}, []
    for column, (backend, module, pattern) in COLUMNS.items():
        cases = re.findall(rf"^def (case_(?:{pattern}))\(", (HERE / f"{module}.py").read_text(), re.MULTILINE)
        assert cases, column
        if column == "Hermod" and adapter == "python":  # these cases watch torch's dispatcher
            cases = ["case_ddp_tags_reach_the_backend"]
        settings = {"backend": backend, "THESEUS_TORCH_ADAPTER": adapter}
        if column == "FSDP2" and own_release() in FSDP2_NEEDS_GPUS:
            cells[column] = NOT_ON_GLOO if failure_of(pools, {"backend": "real gloo"}, module, cases) else "FAILED"
            if cells[column] == "FAILED":
                failures.append(f"{column}: gloo runs it, so remove this release from FSDP2_NEEDS_GPUS")
            continue
        failure = failure_of(pools, settings, module, cases)
        cells[column] = "FAILED" if failure else OK
        if failure:
            failures.append(f"{column}: {failure}")
    for pool in pools.values():
        pool.close(kill=True)
    command = [sys.executable, HERE / "differential" / "compare.py", "--count", str(programs)]
    environment = {**os.environ, "THESEUS_TORCH_ADAPTER": adapter}
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    agree = done.stdout.endswith(f"{programs} programs agree with gloo, 0 differ\n")
    if not agree:
        failures.append(f"{PROGRAMS}, exit status {done.returncode}: {done.stdout}")
    if hasattr(importlib.import_module("torch.distributed"), "_reconfigure"):
        for backend in ("theseus", "gloo") if adapter == "compiled" else ("theseus",):
            command = [sys.executable, HERE / "deaths.py", backend]
            done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
            if done.returncode != 0:
                failures.append(f"reconfigure on {backend}: {done.stderr}")
    return {**cells, PROGRAMS: f"{programs} {OK}" if agree else "FAILED"}, failures


def rows_of(release, programs):
    """Return the table's rows of a release, as lists of cells, and why cells have failed."""
    python = python_of(release)
    # The ranks start many times, so bytecode is cached even if the environment disables that.
    environment = {**os.environ, "THESEUS_AGENT": "off", "OPENBLAS_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": ""}
    subprocess.run([python, "-m", "theseus_py.torch"], env=environment, stdout=subprocess.DEVNULL, check=True)
    command = [python, __file__, "--here", "--programs", str(programs)]
    output = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout
    version, rows = json.loads(output.splitlines()[-1])
    assert version == release, f"{python} has torch {version}"
    failures = [f"torch {release}, {adapter} adapter, {text}" for adapter, (_, texts) in rows.items() for text in texts]
    return [[release, adapter, *cells.values()] for adapter, (cells, _) in rows.items()], failures


def line_of(cells):
    return f"| {' | '.join(cells)} |\n"


def write_to_guide(head, rows):
    """Keeps the rows of the releases that have not run."""
    before, table, after = re.split(r"^(\| torch \| adapter .*\n(?:\|.*\n)*)", GUIDE.read_text(), flags=re.MULTILINE)
    known = [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]
    latest = {tuple(row[:2]): row for row in (*known, *rows)}
    keys = [(release, adapter) for release in RELEASES for adapter in ADAPTERS]
    GUIDE.write_text(before + head + "".join(line_of(latest[key]) for key in keys if key in latest) + after)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("releases", nargs="*", help="versions, 'oldest' or 'newest'")
    parser.add_argument("--programs", type=int, default=100, help="drawn programs for each adapter")
    parser.add_argument("--here", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.here:
        rows = {adapter: cells_of(adapter, options.programs) for adapter in ADAPTERS}
        print(json.dumps([own_release(), rows]))
        return 0
    header = line_of(["torch", "adapter", *COLUMNS, PROGRAMS])
    table = header + "|---" * (len(COLUMNS) + 3) + "|\n"
    print(table, end="", flush=True)
    rows, failures = [], []
    try:
        for release in options.releases or RELEASES:
            new_rows, new_failures = rows_of(ALIASES.get(release, release), options.programs)
            print("".join(map(line_of, new_rows)), end="", flush=True)
            rows += new_rows
            failures += new_failures
    finally:  # last, because the ranks print pages of warnings
        sys.stderr.writelines(f"{text}\n" for text in failures)
    if options.programs == parser.get_default("programs"):
        write_to_guide(table, rows)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
