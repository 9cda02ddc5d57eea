"""docs/reference/rank-endings.md: what a rank sent arrives however it ended, and whoever waits for more is told how."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from gpu_machine.system import gpu_settings
from process.ending_bodies import ELEMENTS, MANY
from process.processes import RankProcess, Ranks

# What the others' error says of each ending.
ENDINGS = {
    "destroy": "destroyed its communicator",
    "finalize": "finalized its communicator",
    "abort": "aborted its communicator",
    "return": "exited with status 0 without destroying its communicator",
    "sys.exit": "exited with status 0 without destroying its communicator",
    "sys.exit in with": "destroyed its communicator",
    "exception": "exited with status 1 without destroying its communicator",
    "_exit": "ended abruptly",
    "SIGTERM": "ended abruptly",
    "SIGKILL": "ended abruptly",
}
LIVES_ON = ("destroy", "finalize", "abort")
TRANSPORTS = ("shm", "tcp", "gpu", "gpu-tcp")


def start(body: str, ranks: int, transport: str, environment: dict[str, str] | None = None, **arguments: Any) -> Ranks:
    """Ranks that no timeout helps: an error comes from the departure, or the test fails."""

    def place(rank: int) -> dict[str, str]:
        nics = f"127.0.{rank + 1}.1,127.0.{rank + 1}.2"
        return {"THESEUS_HOST": f"host{rank}", "THESEUS_NICS": nics} if "tcp" in transport else {}

    settings = {"THESEUS_HEARTBEAT_TIMEOUT": "600", "THESEUS_AGENT": "off", "OPENBLAS_NUM_THREADS": "1"}
    if "gpu" in transport:
        settings |= gpu_settings(1)
    return Ranks(f"ending_bodies.{body}", ranks, place, settings | (environment or {}), **arguments)


def await_ending(rank: RankProcess, ending: str) -> None:
    if ending in LIVES_ON:
        rank.wait_for("ended")
    else:
        rank.wait_for_end()


def assert_told(rank: RankProcess, leaver: int, words: str) -> None:
    outcome = rank.wait_for("outcome")
    assert outcome["error"] == "RemoteError", outcome
    assert re.match(rf"rank {leaver} \(host .*, pid \d+\) {words}", outcome["message"]), outcome


def order(rank: RankProcess, call: str, *arguments: Any, elements: int = ELEMENTS) -> None:
    rank.tell(call=call, arguments=arguments, elements=elements)
    rank.wait_for("calling")


def end(rank: RankProcess, ending: str) -> None:
    rank.tell(ending=ending)
    await_ending(rank, ending)


@pytest.mark.parametrize(("transport", "status"), [("shm", 1), ("tcp", 1), ("shm", 0)])
def test_an_exit_with_an_error_quotes_the_failure_of_another_communicator(transport: str, status: int) -> None:
    with start("exit_after_a_failure", 3, transport, status=status) as ranks:
        ranks.wait_for("ready")
        ranks[2].tell()
        failure, told = (ranks[rank].wait_for("outcome")["message"] for rank in (1, 0))
    assert "aborted its communicator" in failure
    assert re.match(rf"rank 1 \(host .*?\) exited with status {status}", told), told
    assert told.endswith(f"had failed: {failure}") == bool(status), told


def check_late_ranks(transport: str, ending: str, leaver: int, environment: dict[str, str] | None = None) -> None:
    with start("send_and_end", 3, transport, environment, leaver=leaver, ending=ending) as ranks:
        ranks.wait_for("ready")
        await_ending(ranks[leaver], ending)
        ranks.tell(leaver)
        first, second = ranks.but(leaver)
        for each in (first, second):
            assert each.wait_for("received")["values"] == [7, 10 + each.rank, 20 + each.rank]
        assert_told(first, leaver, ENDINGS[ending])
        second.tell()
        assert second.wait_for("received")["values"] == [30]
        assert_told(second, leaver, ENDINGS[ending])
        ranks.tell(leaver)
        assert [each.wait_for_end() for each in (first, second)] == [0, 0]


# Every ending on every transport; the rank that ends is the hub's in every other case.
MATRIX = [
    (transport, ending, (row + column) % 2)
    for row, transport in enumerate(TRANSPORTS)
    for column, ending in enumerate(ENDINGS)
    # As with NCCL, a GPU's data is sent only after its stream has passed the call.
    if (transport, ENDINGS[ending]) != ("gpu-tcp", "ended abruptly")
]


@pytest.mark.parametrize(("transport", "ending", "leaver"), MATRIX)
@pytest.mark.sample(8)
def test_late_ranks_get_what_was_sent_and_then_an_error(transport: str, ending: str, leaver: int) -> None:
    check_late_ranks(transport, ending, leaver)


@pytest.mark.parametrize(("transport", "ending", "leaver"), [("shm", "destroy", 1), ("tcp", "_exit", 0)])
def test_agreements_on_schedules_change_nothing(transport: str, ending: str, leaver: int, tmp_path: Path) -> None:
    check_late_ranks(transport, ending, leaver, {"THESEUS_ADAPT": "on", "THESEUS_JOB_LOG": str(tmp_path / "log")})


def test_the_page_names_every_message() -> None:
    page = (Path(__file__).parents[2] / "docs" / "reference" / "rank-endings.md").read_text()
    assert [words for words in ENDINGS.values() if re.sub(r"status \d", "status N", words) not in page] == []


@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.sample(2)
def test_ranks_that_wait_are_told_after_the_hub_has_gone(transport: str) -> None:
    """Rank 0's process has ended. One rank waits to receive from rank 1, another to send to it."""
    with start("obey", 4, transport) as ranks:
        end(ranks[0], "return")
        order(ranks[2], "recv", 1)
        order(ranks[3], "send", 1, elements=MANY)
        end(ranks[1], "destroy")
        for each in ranks.but(0, 1):
            assert_told(each, 1, ENDINGS["destroy"])


@pytest.mark.parametrize("transport", ["shm", "gpu-tcp"])
def test_a_rank_that_is_killed_after_the_hub_has_gone_is_missed(transport: str) -> None:
    with start("obey", 3, transport) as ranks:
        end(ranks[0], "return")
        order(ranks[2], "recv", 1)
        ranks[1].tell(ending="SIGKILL")  # and is not reaped: a zombie still has a pid
        assert_told(ranks[2], 1, "(ended abruptly|has ended)")


@pytest.mark.parametrize("transport", ["shm", "gpu"])
def test_an_all_reduce_fails_though_the_ranks_in_between_are_late(transport: str) -> None:
    """In the ring rank 3 is no neighbour of rank 1, and neither of its own neighbours makes the call."""
    with start("obey", 4, transport, {"THESEUS_ALGO": "ring"}) as ranks:
        order(ranks[3], "all_reduce")
        end(ranks[1], "SIGKILL")
        assert_told(ranks[3], 1, ENDINGS["SIGKILL"])


@pytest.mark.parametrize("call", [("recv", 1), ("broadcast", 1), ("all_reduce",)], ids=lambda call: call[0])
def test_a_kernel_that_waits_for_a_departed_rank_ends_without_a_cuda_queue(call) -> None:
    with start("obey", 2, "gpu", {"THESEUS_EMU_ONE_QUEUE": "1", "CUDA_DEVICE_MAX_CONNECTIONS": "1"}) as ranks:
        end(ranks[1], "destroy")
        order(ranks[0], *call)
        assert_told(ranks[0], 1, ENDINGS["destroy"])


def test_a_polling_rank_learns_of_a_crash_and_its_sends_fail() -> None:
    with start("obey", 3, "shm") as ranks:
        end(ranks[1], "SIGKILL")
        for each, call, *arguments in [(ranks[0], "broadcast", 0), (ranks[2], "send", 1)]:
            order(each, "async_error")
            assert_told(each, 1, ENDINGS["SIGKILL"])
            order(each, call, *arguments)
            assert_told(each, 1, ENDINGS["SIGKILL"])


def test_split_and_shrink_do_not_wait_for_a_rank_that_has_gone() -> None:
    with start("obey", 4, "shm") as ranks:
        order(ranks[0], "shrink", [3])
        order(ranks[3], "split", 0)
        end(ranks[1], "destroy")
        for each in (ranks[0], ranks[3]):
            assert_told(each, 1, ENDINGS["destroy"])


def test_the_buffer_of_an_interrupted_send_is_not_read() -> None:
    with start("give_up_a_send", 2, "shm", {"THESEUS_SLOT_BYTES": "4096"}) as ranks:
        ranks[0].wait_for("overwritten")
        ranks[1].tell()
        assert_told(ranks[1], 0, "was interrupted")


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_ctrl_c_interrupts_every_call_that_waits(transport: str) -> None:
    with start("interrupt_every_call", 2, transport) as ranks:
        calls = ranks[0].wait_for("count")["calls"]
        assert [each["kind"] for each in ranks[0].seen].count("interrupted") == calls
        ranks.tell()
        assert [each.wait_for_end() for each in ranks.all] == [0, 0]


def test_signal_handlers_run_while_a_call_waits() -> None:
    with start("signal_handlers", 2, "shm") as ranks:
        refused = ranks[0].wait_for("in handler")
        assert refused["error"] == "InvalidUsage" and "signal handler" in refused["message"], refused
        ranks[1].tell()
        assert ranks[0].wait_for("outcome")["error"] is None
        assert "interrupted" in ranks[0].wait_for("outcome")["message"]
        assert ranks[0].wait_for_end() == 0
