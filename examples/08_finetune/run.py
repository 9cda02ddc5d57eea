"""Runs finetune.py over virtual hosts, on gloo and then on Theseus, and slows a NIC down under the second run."""

from __future__ import annotations

import argparse
import json
import os
import pwd
import re
import shutil
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

from huggingface_hub import snapshot_download

from theseus_py.testbed import JobFailed, Testbed, TestbedError

SCRIPT = Path(__file__).with_name("finetune.py")
THESEUS = [sys.executable, "-c", "from theseus_py.cli import main; main()"]
SLOW_HOST, SLOW_NIC, FRACTION = 1, 2, 0.1
WARM_UP = 2  # steps that are not timed: connections are made, and DDP rebuilds its buckets
SLOWDOWN_TARGET = 1.5
MOST_SHARE = 0.125  # of its host's bytes for the capped NIC, which is half of an equal share
LOSS_TOLERANCE = 1e-4  # relative: float32 sums in another order, carried through the steps


@dataclass
class Run:
    """What one job did."""

    step_ends: list[float] = field(default_factory=list)
    losses: list[float] = field(default_factory=list)
    plans: set[tuple[str, str]] = field(default_factory=set)  # healing_plans() near the end
    share: float = 0.0  # of its host's bytes that the NIC has sent since its cap

    def seconds(self, first: int, last: int) -> list[float]:
        """How long steps `first` to `last` took, counted from 1."""
        return [self.step_ends[step - 1] - self.step_ends[step - 2] for step in range(first, last + 1)]


def healing_plans(bed: Testbed, user: str | None) -> set[tuple[str, str]]:
    """Ask the agent of host 0 for the healing plans that AllReduce has run, each with its standing in the tuner.

    The schedule of the last call would not tell: while a plan is "racing", it takes turns with the default.
    """
    with tempfile.TemporaryFile() as answer:
        if bed.start(0, [*THESEUS, "status", "--json"], stdout=answer.fileno(), user=user).wait(60) != 0:
            return set()
        answer.seek(0)
        studies = [study for each in json.load(answer).get("communicators", []) for study in each["tuning"]]
    tried = [each for its in studies if its["collective"] == "AllReduce" and its["trials"] for each in its["entrants"]]
    return {(each["variant"], each["standing"]) for each in tried if each["variant"].startswith("heal.")}


def train(bed: Testbed, name: str, prefix: list[str], options: argparse.Namespace, cap_after: int | None) -> Run:
    """Run the script on every host. With `cap_after`, one NIC gets slow after that step."""
    run, output = Run(), options.output / name
    sent_at_cap: list[int] = []

    def on_line(rank: int, line: str) -> None:
        if line.startswith("theseus:"):
            print(f"  {line}")
        if rank != 0 or (loss := re.match(r"\{'loss': '?([\d.]+)", line)) is None:
            return
        run.step_ends.append(time.monotonic())
        step = len(run.step_ends)
        took = f"{run.seconds(step, step)[0]:6.2f} s" if step > 1 else ""
        print(f"  step {step:3}  loss {loss[1]:7}{took}", flush=True)
        if step == cap_after:
            bed.cap(SLOW_HOST, SLOW_NIC, FRACTION)
            sent_at_cap.extend(nic.sent for nic in bed.bytes()[SLOW_HOST])
            print(f"  NIC {SLOW_NIC} of host {SLOW_HOST} now runs at {FRACTION:.0%} of its speed")
        # After a change of the NIC's health, the judge has no plan until the next call.
        if cap_after is not None and step >= options.steps - 2 and not run.plans:
            run.plans = healing_plans(bed, options.user)

    print(f"{name}:", flush=True)
    if options.user is not None:
        shutil.rmtree(output, ignore_errors=True)  # the user could not replace another's files
        output.mkdir()
        shutil.chown(output, options.user)
    arguments = ["--model", options.model, "--steps", str(options.steps), "--output", str(output)]
    arguments += ["--text", str(options.text.resolve())] if options.text else []
    bed.launch([*prefix, sys.executable, str(SCRIPT), *arguments], on_line=on_line, user=options.user).wait()
    if sent_at_cap:
        sent = [nic.sent - before for nic, before in zip(bed.bytes()[SLOW_HOST], sent_at_cap, strict=True)]
        run.share = sent[SLOW_NIC] / sum(sent)
    history = json.loads((output / "trainer_state.json").read_text())["log_history"]
    run.losses = [entry["loss"] for entry in history if "loss" in entry]
    return run


def report(control: Run, ours: Run, cap_after: int, check_time: bool) -> bool:
    """Print the figures; return whether the job avoids the NIC, with gloo's losses and (`check_time`) fast enough."""
    steps = len(ours.losses)
    before, capped = statistics.median(ours.seconds(WARM_UP + 1, cap_after)), ours.seconds(cap_after + 1, steps)
    slowdown = statistics.median(capped) / before
    apart = max(abs(own - theirs) / theirs for own, theirs in zip(ours.losses, control.losses, strict=True))
    standings = "chosen", "racing", "slower"
    chosen, racing, slower = (sorted(name for name, its in ours.plans if its == each) for each in standings)
    print(f"\nloss: {ours.losses[0]:.4f} to {ours.losses[-1]:.4f}; differs from gloo's by at most {apart:.1e} of it")
    print(f"step on gloo, healthy: {statistics.median(control.seconds(WARM_UP + 1, steps)):.2f} s (emulated network)")
    print(f"step on Theseus, healthy: {before:.2f} s")
    print(f"step on Theseus, capped: {slowdown:.2f} times that; the slowest {max(capped) / before:.2f} times")
    print(f"the capped NIC has carried {ours.share:.0%} of its host's bytes")
    if chosen:
        print(f"healed: AllReduce runs on {', '.join(chosen)}")
    elif racing:
        print(f"not judged yet: AllReduce runs on {', '.join(racing)} and on the default in turns")
    elif slower:
        print("the healing plan was no faster than rail failover: AllReduce runs on the default")
    else:
        print(f"not healed: {sorted(ours.plans) or 'no plan has run'}")
    is_avoided = bool(chosen or racing or slower) and ours.share <= MOST_SHARE
    return is_avoided and apart <= LOSS_TOLERANCE and (slowdown <= SLOWDOWN_TARGET or not check_time)


def is_user(name: str) -> bool:
    """Whether this machine has such a user."""
    try:
        pwd.getpwnam(name)
    except KeyError:
        return False
    return True


def main() -> int:
    """Parse the options, run both jobs and compare them."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the Hugging Face Hub, or a folder")
    parser.add_argument("--text", type=Path, help="a UTF-8 file to train on")
    parser.add_argument("--steps", type=int, default=24, help="the NIC is capped after a third of them")
    parser.add_argument("--hosts", type=int, default=2, help="with one rank and four NICs each")
    parser.add_argument("--rate", default="200mbit", help="of each NIC")
    parser.add_argument("--output", type=Path, default=Path("build/finetune"), help="for both runs' models and logs")
    parser.add_argument("--user", help="as root: run the ranks as this user, who must be able to read this Python")
    parser.add_argument("--check", action="store_true", help=f"also fail above a slowdown of {SLOWDOWN_TARGET}")
    options = parser.parse_args()
    if options.steps < 3 * (WARM_UP + 1) or options.hosts <= SLOW_HOST:
        parser.error(f"it takes at least {3 * (WARM_UP + 1)} steps and {SLOW_HOST + 1} hosts")
    if options.text is not None and not options.text.is_file():
        parser.error(f"there is no file {options.text}")
    if options.user is not None and (os.geteuid() != 0 or not is_user(options.user)):
        parser.error("--user is for root, and takes the name of a user of this machine")
    options.output.mkdir(parents=True, exist_ok=True)
    # Virtual hosts do not reach the internet.
    if not Path(options.model).is_dir():
        options.model = snapshot_download(options.model, allow_patterns=["*.json", "*.txt", "*.safetensors"])
        if options.user is not None:  # who cannot read root's cache
            copy = options.output / "pretrained"
            options.model = shutil.copytree(options.model, copy, copy_function=shutil.copyfile, dirs_exist_ok=True)
    options.model, options.output = str(Path(options.model).resolve()), options.output.resolve()
    cap_after = options.steps // 3
    try:
        with Testbed(hosts=options.hosts, nics=4, rate=options.rate) as bed:
            control = train(bed, "gloo", [], options, None)
            ours = train(bed, "theseus", [*THESEUS, "run", "--replace-gloo", "--"], options, cap_after)
    except JobFailed as failure:
        sys.exit("\n".join([*failure.output, str(failure)]))
    except TestbedError as error:
        sys.exit(str(error))
    return 0 if report(control, ours, cap_after, options.check) else 1


if __name__ == "__main__":
    sys.exit(main())
