"""torch's private names are used in one file, and a torch without them gets a working backend or one sentence."""

import ast
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
# hermod may not import theseus_py, so it has a file of its own for the hook tables of modules and FSDP2's state.
ALLOWED = {"theseus_py/torch/compat.py", "hermod/torch/hooks.py"}


def private_names(source):
    """Yield the private names that a file takes from other objects than its own, and its private imports of torch."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) not in ("self", "_core"):
            names = [node.attr]
        elif isinstance(node, ast.Import | ast.ImportFrom) and ast.unparse(node).split()[1].startswith("torch"):
            names = ast.unparse(node).replace(".", " ").split()
        else:
            continue
        yield from (name for name in names if name == "distributed_c10d" or (name[0] == "_" and name[-2:] != "__"))


def test_private_names_are_used_in_one_file():
    files = [*ROOT.glob("theseus_py/torch/*.py"), *ROOT.glob("hermod/torch/*.py")]
    assert len(files) > 10
    users = {str(file.relative_to(ROOT)) for file in files if any(private_names(file.read_text()))}
    assert "theseus_py/torch/compat.py" in users
    assert users <= ALLOWED


PROGRAM = """
import torch, torch.distributed as dist
from torch.distributed import distributed_c10d as c10d
{change}
import theseus_py.torch
try:
    dist.init_process_group("{backend}", store=dist.HashStore(), rank=0, world_size=1)
    dist.all_reduce(torch.ones(1))
    print(dist.group.WORLD._get_backend(torch.device("cpu")).name())
except RuntimeError as error:
    print(error)
"""
OTHER_HELPER = """
helper = c10d._new_process_group_helper
c10d._new_process_group_helper = lambda *args, **kwargs: helper(*args, **kwargs)
del c10d._set_pg_timeout, dist.ProcessGroup._get_sequence_number_for_group
"""
OTHER_CONFIG = "c10d.BackendConfig.device_backend_map = property(lambda _: None, lambda *_: None)"


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("change", "backend", "expected"),
    [
        (OTHER_HELPER, "gloo", "theseus\n"),
        (OTHER_HELPER, "theseus", "theseus\n"),
        (OTHER_CONFIG, "gloo", "Theseus cannot read a group's backends in torch"),
    ],
    ids=["replacing", "named", "sentence"],
)
@pytest.mark.slow
def test_a_torch_that_has_changed(change, backend, expected, tmp_path):
    program = 'import os; os.environ["THESEUS_REPLACE_GLOO"] = "1"' + PROGRAM.format(change=change, backend=backend)
    environment = {**os.environ, "TORCH_DEVICE_BACKEND_AUTOLOAD": "0"}
    done = subprocess.run(
        [sys.executable, "-c", program], env=environment, cwd=tmp_path, capture_output=True, text=True
    )
    assert done.stdout.startswith(expected), done.stdout + done.stderr
    assert done.stdout.count("\n") == 1


@pytest.mark.exhaustive
def test_gloo_is_replaced_in_a_torch_that_loads_no_extensions(tmp_path):
    program = PROGRAM.format(change="", backend="gloo").replace("import theseus_py.torch\n", "")
    environment = {**os.environ, "TORCH_DEVICE_BACKEND_AUTOLOAD": "0", "THESEUS_REPLACE_GLOO": "1"}
    done = subprocess.run(
        [sys.executable, "-c", program], env=environment, cwd=tmp_path, capture_output=True, text=True
    )
    assert done.stdout == "theseus\n", done.stderr
