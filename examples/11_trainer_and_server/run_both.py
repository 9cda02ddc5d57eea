"""Runs a trainer and a server on virtual hosts. The server is killed, returns and leaves; then a NIC slows down."""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
from huggingface_hub import snapshot_download

from theseus_py.record import AnyLine, Event
from theseus_py.testbed import JobFailed, Testbed, TestbedError
from theseus_py.testbed.job import Job

HOSTS = {"trainer": [0, 1], "server": [2]}
# The server's answers must not depend on its batch size. The trainer has the default settings.
SETTINGS = {"trainer": {}, "server": {"THESEUS_DETERMINISTIC": "tree", "NCCL_ALGO": "allreduce:tree"}}
SLOW_HOST, SLOW_NIC, FRACTION = 1, 1, 0.1
LIMIT_SECONDS = 240


class Jobs:
    """The two jobs, and what they have printed."""

    def __init__(self, bed: Testbed, model: str, folder: Path) -> None:
        self._bed, self._model, self._folder = bed, model, folder
        self.running: dict[str, Job] = {}
        self._lines: list[str] = []

    def start(self, name: str, *arguments: str) -> None:
        """Start a job with the settings of `theseus run --job NAME --replace-gloo`."""

        def on_line(_: int, line: str) -> None:
            self._lines.append(line)
            if line.startswith(("step ", "sending ", "with ", "the server ", "theseus:")):
                print(f"  {name:7}  {line}", flush=True)

        environment = {
            "THESEUS_JOB_ID": name,
            "THESEUS_REPLACE_GLOO": "1",
            "THESEUS_RECORD_DIR": str(self._folder),
            "TRAINER_ADDR": self._bed.shape.management_address(0),
            **SETTINGS[name],
        }
        command = [sys.executable, str(Path(__file__).with_name(f"{name}.py")), "--model", self._model, *arguments]
        self.running[name] = self._bed.launch(command, hosts=HOSTS[name], environment=environment, on_line=on_line)

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        """Raises JobFailed and TimeoutError."""
        deadline = time.monotonic() + LIMIT_SECONDS
        while not condition():
            for name, job in list(self.running.items()):
                job.pump(0.1)
                if not job.running():
                    self.running.pop(name).wait()
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited {LIMIT_SECONDS} s for {what}")

    def after(self, word: str) -> list[str]:
        """Return the second word of each line that starts with this one."""
        return [line.split()[1] for line in self._lines if line.startswith(f"{word} ")]

    def events(self) -> set[tuple[str, str, str]]:
        """Return the kind, host and NIC of the events in the trainer's record."""
        texts = (each for file in self._folder.glob("trainer*.jsonl") for each in file.read_bytes().split(b"\n")[:-1])
        lines = (msgspec.json.decode(text, type=AnyLine) for text in texts)
        return {(each.what, each.host, each.nic) for each in lines if isinstance(each, Event)}


def run(bed: Testbed, model: str, folder: Path) -> Jobs:
    """Take both jobs through their faults."""
    jobs = Jobs(bed, model, folder)
    jobs.start("trainer", "--until", str(folder / "done"))
    jobs.start("server", "--updates", "1000")
    jobs.wait("the server's first answers", lambda: len(jobs.after("with")) >= 2)
    print("the server is killed, and starts again")
    jobs.running["server"].processes[0].kill()
    jobs.running.pop("server").kill()
    jobs.start("server", "--updates", "2")
    jobs.wait("the server's end", lambda: "server" not in jobs.running)
    print(f"the server has left; NIC {SLOW_NIC} of host {SLOW_HOST} now runs at {FRACTION:.0%} of its speed")
    bed.cap(SLOW_HOST, SLOW_NIC, FRACTION)
    healed = "healed", bed.shape.host_name(SLOW_HOST), bed.shape.interfaces()[SLOW_NIC]
    jobs.wait("the trainer to heal", lambda: healed in jobs.events())
    (folder / "done").touch()
    jobs.wait("the trainer's end", lambda: not jobs.running)
    return jobs


def main() -> None:
    """Parse the options, run the jobs, and check the weights and the record."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a GPT-2 on the Hugging Face Hub, or a folder")
    parser.add_argument("--rate", default="200mbit", help="of each of a host's two NICs")
    parser.add_argument("--output", type=Path, default=Path("build/trainer-and-server"), help="for the records")
    options = parser.parse_args()
    options.output.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="run-", dir=options.output)).resolve()
    # Virtual hosts do not reach the internet.
    if not Path(options.model).is_dir():
        options.model = snapshot_download(options.model, allow_patterns=["*.json", "*.txt", "*.safetensors"])
    try:
        with Testbed(hosts=3, nics=2, rate=options.rate) as bed:
            jobs = run(bed, str(Path(options.model).resolve()), folder)
    except JobFailed as failure:
        sys.exit("\n".join([*failure.output, str(failure)]))
    except (TestbedError, TimeoutError) as error:
        sys.exit(str(error))
    if not set(jobs.after("with")) <= set(jobs.after("sending")):
        sys.exit("the server has used weights that the trainer did not send")
    if any(what == "lost" for what, _, _ in jobs.events()):
        sys.exit("the trainer's record counts the server's end as its own loss")
    print(f"the server had the trainer's weights, and the trainer healed after it had left (record in {folder})")


if __name__ == "__main__":
    main()
