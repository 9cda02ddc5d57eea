"""Puts past bugs back, one at a time, and checks that tests of the default CI fail with each and pass without it.

It works in a copy of the checkout, which ccache builds quickly, and changes neither the sources nor the build.
"""

import argparse
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

from bugs import BUGS, ROOT
from pytest import ExitCode


class Copy:
    def __init__(self, folder):
        self.folder = folder
        names = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT, text=True)
        for name in names.splitlines():
            if (ROOT / name).exists():
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, folder / name, follow_symlinks=False)
        self.environment = {
            **os.environ,
            "PATH": f"{sysconfig.get_path('scripts')}:{os.environ['PATH']}",
            "PYTHONPATH": str(folder),
            "THESEUS_BUILD_DIR": str(folder / "build"),
            "THESEUS_TEST_REAL_NCCL": str(ROOT / "build" / "nccl"),
            "THESEUS_TEST_SAMPLE": "1",  # test_bugs.py checks that the default CI runs these
        }
        self.is_library_stale = True
        self.build_library()
        self.run("cmake", "--build", "build", "--target", "gpu_machine")

    def run(self, *command, expected=(0,)):
        done = subprocess.run(command, cwd=self.folder, env=self.environment, capture_output=True, text=True)
        if done.returncode not in expected:
            sys.exit(f"{done.stdout}{done.stderr}{' '.join(command)} ended with status {done.returncode}")
        return done.returncode

    def write(self, file, text):
        (self.folder / file).write_text(text)
        self.is_library_stale |= file.startswith("csrc/")

    def build_library(self):
        if self.is_library_stale:
            self.run(sys.executable, "setup.py", "build_ext", "--inplace")
        self.is_library_stale = False

    def test(self, bug, *expected):
        if bug.test_file.endswith(".cc"):
            self.run("cmake", "--build", "build", "--target", f"test_{Path(bug.test_file).parent.name}")
        else:
            self.build_library()
        return self.run(
            sys.executable, "-m", "pytest", "-qx", f"tests/{bug.test_file}", "-k", bug.test, expected=expected
        )

    def finds(self, bug):
        source = (self.folder / bug.file).read_text()
        self.write(bug.file, bug.put_into(source))
        status = self.test(bug, ExitCode.OK, ExitCode.TESTS_FAILED)
        self.write(bug.file, source)
        return status == ExitCode.TESTS_FAILED


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("paths", nargs="*", default=[""], help="only the bugs in these files or folders")
    paths = tuple(parser.parse_args().paths)
    if not (bugs := [bug for bug in BUGS if bug.file.startswith(paths)]):
        parser.error(f"tests/past_bugs/bugs.py has no bug in {' or '.join(paths)}")
    found = []
    with tempfile.TemporaryDirectory() as folder:
        copy = Copy(Path(folder))
        for bug in {(bug.test_file, bug.test): bug for bug in bugs}.values():
            copy.test(bug, ExitCode.OK)
        for bug in bugs:
            found.append(copy.finds(bug))
            print(f"{'found' if found[-1] else 'NOT FOUND':10}{bug.name}", flush=True)
    print(f"{sum(found)} of {len(bugs)} past bugs were found")
    return 0 if all(found) else 1


if __name__ == "__main__":
    sys.exit(main())
