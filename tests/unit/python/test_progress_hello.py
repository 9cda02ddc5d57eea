"""`theseus_py.step` reads nothing but the environment, and no value there breaks the training or its first frame."""

from __future__ import annotations

import os
import struct

import pytest
from unit.python.malformed import variants

from theseus_common import step_reports


def test_any_environment_gives_a_well_formed_hello(monkeypatch: pytest.MonkeyPatch) -> None:
    for data in variants(b"4294967296", count=100):
        value = data.replace(b"\0", b"")[:10_000]
        for name in ("LEVELLER_JOB", "RANK", "WORLD_SIZE"):
            monkeypatch.setenv(name, os.fsdecode(value))
        frame = step_reports._hello(step_reports._job(os.environ))
        length, _, _, _, name_length = struct.unpack_from("<5I", frame)
        assert length == len(frame) - 8
        assert not value or frame[20 : 20 + name_length] == value
