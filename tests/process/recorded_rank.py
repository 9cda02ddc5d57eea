"""A rank that trains until told otherwise: `python recorded_rank.py FOLDER NAME`.

The file `group` in the folder names the current group's processes and its id. When it changes, they start anew.
"""

import contextlib
import json
import sys
import time
from pathlib import Path

import numpy as np

import theseus_py
from theseus_py.errors import TheseusError

if __name__ == "__main__":
    folder, name = Path(sys.argv[1]), sys.argv[2]
    buckets, stop = [np.zeros(count, "float32") for count in (70_000, 100_000, 100_000)], np.zeros(1, "float32")
    done = ""
    while not (folder / "end").exists():
        if (text := (folder / "group").read_text()) == done:
            time.sleep(0.02)
            continue
        done, (number, names) = text, json.loads(text)
        id_file = folder / f"id{number}"
        if names[0] == name:
            (folder / "new-id").write_bytes(theseus_py.create_unique_id())
            (folder / "new-id").replace(id_file)
        while not id_file.exists():
            time.sleep(0.02)
        world = theseus_py.Communicator.init(id_file.read_bytes(), len(names), names.index(name))
        with contextlib.suppress(TheseusError):  # a rank has died
            stop[0] = 0
            while not stop[0]:
                time.sleep(0.03)
                for bucket in buckets:
                    world.all_reduce(bucket)
                stop[0] = (folder / "end").exists() or (folder / "group").read_text() != done
                world.all_reduce(stop)
        world.abort()
