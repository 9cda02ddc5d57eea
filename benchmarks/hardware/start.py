"""start.py KIT [ARGUMENT...]: installs the kit beside this Python's own packages, and runs gpu_check there.

It needs only the standard library and pip, no registry, and changes nothing in the machine's environment.
"""

from __future__ import annotations

import site
import subprocess
import sys
import sysconfig
import tempfile
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def install(kit: Path, folder: Path) -> Path:
    """Returns the Python of a new environment in `folder`, which sees the machine's packages behind its own."""
    venv.create(folder, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    own = [site.getusersitepackages()] if site.ENABLE_USER_SITE else []
    inherited = "; ".join(f"site.addsitedir({each!r})" for each in (*own, *site.getsitepackages()))
    (packages / "machine.pth").write_text(f"import site; {inherited}\n")
    (packages / "benchmarks").symlink_to(ROOT / "benchmarks")
    python = folder / "bin" / "python"
    pip = [str(python), "-m", "pip", "install", "--quiet", "--no-index", f"--find-links={kit}"]
    # First by itself, so that a Theseus that the machine has already does not count.
    subprocess.run([*pip, "--no-deps", "--ignore-installed", "theseus-ccl"], check=True)
    subprocess.run([*pip, "theseus-ccl[testbed]"], check=True)
    return python


def main() -> int:
    """Returns gpu_check's exit status."""
    kit, arguments = Path(sys.argv[1]).resolve(), sys.argv[2:]
    with tempfile.TemporaryDirectory() as folder:
        try:
            python = install(kit, Path(folder))
        except subprocess.CalledProcessError:
            version = sysconfig.get_python_version()
            sys.exit(f"{kit} does not install with {sys.executable}: run `make hardware-kit PYTHON=python{version}`")
        # -P: the sources in the current folder are not the installed package.
        command = [str(python), "-P", "-m", "benchmarks", "gpu_check", f"--contract={kit / 'test_drivers'}", *arguments]
        return subprocess.call(command)


if __name__ == "__main__":
    sys.exit(main())
