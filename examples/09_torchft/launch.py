"""Runs replica.py on four virtual hosts. A NIC slows down, and one replica is killed and comes back."""

from __future__ import annotations

import argparse
import math
import re
import secrets
import subprocess
import sys
import time
from pathlib import Path

import msgspec
from huggingface_hub import snapshot_download

from theseus_py.record import AnyLine, Event, Schedules
from theseus_py.testbed import JobFailed, Shape, Testbed, TestbedError
from theseus_py.testbed.job import Job

SCRIPT = Path(__file__).with_name("replica.py")
THESEUS = [sys.executable, "-c", "from theseus_py.cli import main; main()"]
REPLICAS, VICTIM = 4, 2
SLOW_HOST, SLOW_NIC, FRACTION = 1, 2, 0.1
STEPS_WITHOUT_VICTIM = 2  # before it is started again, which takes further steps
# The agents begin their proof of a slow NIC anew when a host leaves or joins, so the kill waits for that proof.
PROOF_SECONDS = 400  # with --rate 30mbit, the proof can take a minute on an idle machine
LIGHTHOUSE_PORT = 29510
# torchft's coordinator. It gives a replica up after 3 s without a heartbeat.
LIGHTHOUSE = f"""
import signal
from torchft.coordination import LighthouseServer
server = LighthouseServer("0.0.0.0:{LIGHTHOUSE_PORT}", {REPLICAS - 1}, 60_000, 20, 3_000)
print("ready")
signal.pause()
"""
SILENCE_SECONDS = 240
LAST_LINES_SECONDS = 3  # for the agents, which end with the testbed, to close the record


class Training:
    """The replicas, and the faults that they meet at their steps."""

    def __init__(self, bed: Testbed, options: argparse.Namespace, job: str) -> None:
        self._bed, self._options = bed, options
        self._environment = {
            "THESEUS_JOB_ID": job,
            "THESEUS_RECORD_DIR": str(options.output / job),
            "TORCHFT_LIGHTHOUSE": f"http://{bed.shape.management_address(0)}:{LIGHTHOUSE_PORT}",
        }
        self._replicas: dict[int, Job] = {}
        self._steps = {REPLICAS: 0, REPLICAS - 1: 0}  # by the number of replicas
        self._last_step = time.monotonic()
        self._slow_nic = f"NIC {bed.shape.interfaces()[SLOW_NIC]} of host {bed.shape.host_name(SLOW_HOST)} "
        self._is_named, self._proof_deadline = False, math.inf
        self._more_steps = options.output / "more_steps"
        self._more_steps.write_text("")
        self.weights: dict[int, str] = {}

    def run(self) -> None:
        """Return when all replicas have ended. Raises RuntimeError and TimeoutError."""
        lighthouse = self._bed.launch([sys.executable, "-c", LIGHTHOUSE], hosts=[0], on_line=lambda *_: None)
        for replica in range(REPLICAS):
            self._start(replica)
        while self._replicas:
            lighthouse.pump(0.05)
            if not lighthouse.running():
                lighthouse.wait()
            for replica, job in list(self._replicas.items()):
                job.pump(0)
                if self._replicas.get(replica) is job and not job.running():
                    self._replicas.pop(replica).wait()
            if time.monotonic() > self._last_step + SILENCE_SECONDS:
                raise TimeoutError(f"no step has ended for {SILENCE_SECONDS} s; see the logs in {self._options.output}")
        lighthouse.kill()

    def _start(self, replica: int) -> None:
        arguments = ["--model", self._options.model, "--steps", str(self._options.steps), "--replica", str(replica)]
        arguments += ["--more-steps", str(self._more_steps)]
        self._replicas[replica] = self._bed.launch(
            [sys.executable, str(SCRIPT), *arguments],
            hosts=[replica],
            environment=self._environment,
            on_line=lambda _, line: self._on_line(replica, line),
        )

    def _on_line(self, replica: int, line: str) -> None:
        with (self._options.output / f"replica{replica}.log").open("a") as log:
            print(line, file=log)
        if line.startswith("theseus:"):
            print(f"  {line}", flush=True)
            self._is_named |= self._slow_nic in line
        elif line.startswith("weights "):
            self.weights[replica] = line.split()[1]
        elif replica == 0 and (step := re.fullmatch(r"step \d+ replicas (\d+) loss \S+", line)):
            before, self._last_step = self._last_step, time.monotonic()
            print(f"  {line}  {self._last_step - before:5.2f} s", flush=True)
            self._after_step(int(step[1]))

    def _after_step(self, replicas: int) -> None:
        full, third = self._steps[REPLICAS], self._options.steps // 3
        if replicas < REPLICAS and full < 2 * third:
            return  # the last replica is still starting
        if full + 1 == 2 * third and not self._is_named:
            if time.monotonic() > self._proof_deadline:
                raise TimeoutError(f"the agents have not named {self._slow_nic}within {PROOF_SECONDS} s")
            with self._more_steps.open("a") as file:  # a third of the steps before any replica can end
                print(file=file)
            return
        self._steps[replicas] += 1
        if (replicas, self._steps[replicas]) == (REPLICAS, third):
            self._bed.cap(SLOW_HOST, SLOW_NIC, FRACTION)
            self._proof_deadline = time.monotonic() + PROOF_SECONDS
            print(f"NIC {SLOW_NIC} of host {SLOW_HOST} now runs at {FRACTION:.0%} of its speed")
        elif (replicas, self._steps[replicas]) == (REPLICAS, 2 * third):
            victim = self._replicas.pop(VICTIM)
            victim.processes[0].kill()
            victim.kill()
            print(f"replica {VICTIM} is killed")
        elif (replicas, self._steps[replicas]) == (REPLICAS - 1, STEPS_WITHOUT_VICTIM):
            self._start(VICTIM)
            print(f"replica {VICTIM} starts again")


def check_record(record: Path, shape: Shape) -> bool:
    """Print what the job's record gets wrong about the faults, and return whether it is right."""
    lines = [msgspec.json.decode(line, type=AnyLine) for line in record.read_bytes().splitlines()]
    told = [(each.what, each.host, each.nic) for each in lines if isinstance(each, Event)]
    nic, victim = (shape.host_name(SLOW_HOST), shape.interfaces()[SLOW_NIC]), (shape.host_name(VICTIM), "")
    due = [("slow", *nic), ("lost", *victim), ("joined", *victim)]
    wrong = [f"lacks {each}" for each in due if each not in told]
    wrong += [f"has {each}" for each in told if each not in due and each[0] in ("restored", "lost", "joined")]
    # The event "healed" needs a measured gain, so a plan that avoids a NIC which seems dead has none.
    plans = [plan for each in lines if isinstance(each, Schedules) for plan in each.schedules]
    if not any(plan.schedule.startswith("heal.") for plan in plans):
        wrong.append("shows no healing plan in use")
    print(f"the record {', '.join(wrong)}" if wrong else "the record tells of the NIC and of the replica")
    return not wrong


def main() -> int:
    """Parse the options, run the job, and check its weights and its record."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a GPT-2 on the Hugging Face Hub, or a folder")
    parser.add_argument("--steps", type=int, default=36, help="of all replicas, at least; a fault follows each third")
    parser.add_argument("--rate", default="200mbit", help="of each of a host's four NICs")
    parser.add_argument("--output", type=Path, default=Path("build/torchft"), help="for the logs and the report")
    options = parser.parse_args()
    if options.steps < 12:
        parser.error("it takes at least 12 steps")
    options.output = options.output.resolve()
    options.output.mkdir(parents=True, exist_ok=True)
    for log in options.output.glob("replica?.log"):
        log.unlink()
    # Virtual hosts do not reach the internet.
    if not Path(options.model).is_dir():
        options.model = snapshot_download(options.model, allow_patterns=["*.json", "*.txt", "*.safetensors"])
    options.model, job = str(Path(options.model).resolve()), f"torchft-{secrets.token_hex(3)}"
    try:
        with Testbed(hosts=REPLICAS, nics=4, rate=options.rate) as bed:
            training = Training(bed, options, job)
            training.run()
            time.sleep(LAST_LINES_SECONDS)
    except JobFailed as failure:
        sys.exit("\n".join([*failure.output, str(failure)]))
    except (TestbedError, TimeoutError) as error:
        sys.exit(str(error))
    equal = len(training.weights) == REPLICAS and len(set(training.weights.values())) == 1
    print(f"\nall {REPLICAS} replicas have equal weights" if equal else f"\nthe weights differ: {training.weights}")
    records = list((options.output / job).glob("*.jsonl"))  # a copy that the victim has left lacks a part
    if not records:
        sys.exit("the job has left no record: is THESEUS_AGENT off?")
    record = max(records, key=lambda each: each.stat().st_size)
    is_right = check_record(record, bed.shape)
    print(flush=True)
    report = subprocess.run([*THESEUS, "report", record, "-o", options.output / "report.html"], check=False)
    return 0 if equal and is_right and report.returncode == 0 else 1


if __name__ == "__main__":
    sys.exit(main())
