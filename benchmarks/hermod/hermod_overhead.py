"""What a tag costs: the same small request with and without `hermod.coflow`, in blocks that take turns.

On a communicator of one rank, so that no wait for a peer hides the difference. Medians over blocks.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from statistics import median

import numpy as np

from benchmarks.harness import Result, describe, finish, in_words, parser, table

LAYERS = [number % 32 for number in range(2_000)]  # of the requests of a block: as in training, each has a new tag


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed."""
    given = parser(__doc__).parse_args()
    machine = describe()
    print(in_words(machine))

    import hermod
    from theseus_py import Communicator, create_unique_id

    communicator = Communicator.init(create_unique_id(), 1, 0)
    data = np.ones(1, np.float32)
    made = hermod.coflow(micro_batch=3, type="ep", layer=7)

    def untagged() -> None:
        for _ in LAYERS:
            communicator.all_reduce(data)

    def tagged() -> None:
        for layer in LAYERS:
            with hermod.coflow(micro_batch=3, type="ep", layer=layer):
                communicator.all_reduce(data)

    def tagged_by_one_object() -> None:
        for _ in LAYERS:
            with made:
                communicator.all_reduce(data)

    def measure(bodies: dict[str, Callable[[], None]], blocks: int) -> dict[str, float]:
        """Nanoseconds a request."""
        times: dict[str, list[float]] = {name: [] for name in bodies}
        for _ in range(blocks):
            for name, body in bodies.items():
                begin = time.perf_counter_ns()
                body()
                times[name].append((time.perf_counter_ns() - begin) / len(LAYERS))
        return {name: median(each) for name, each in times.items()}

    blocks = 200 if given.quick else 2_000
    before = measure({"untagged, nothing ever tagged": untagged}, blocks)
    after = measure({"untagged": untagged, "tagged": tagged, "tagged by one object": tagged_by_one_object}, blocks)
    communicator.destroy()
    print(table(["a request of 4 bytes", "ns"], [[name, f"{ns:.0f}"] for name, ns in {**before, **after}.items()]))
    results = [
        Result("a tag adds to a request", (after["tagged"] - after["untagged"]) / 1e3, 0.5, "us"),
        Result("the same, its object made once", (after["tagged by one object"] - after["untagged"]) / 1e3, 0.5, "us"),
    ]
    return finish(given, machine, results, nanoseconds={**before, **after})


if __name__ == "__main__":
    sys.exit(main())
