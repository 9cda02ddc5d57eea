"""Builds the plugins of site_plugins.c."""

import subprocess
from pathlib import Path

# Masks of the profiler's events.
COLLECTIVES, STEPS, KERNELS = 1 << 1, 1 << 4, 1 << 6


def build_plugins(library, version, *flags):
    source = Path(__file__).with_name("site_plugins.c")
    subprocess.run(["cc", "-shared", "-fPIC", f"-DVERSION={version}", source, "-o", library, *flags], check=True)
    return str(library)
