"""The messages between agents, the controller and commands. They are validated as they are decoded.

controller -> agent    Ask: requests a report for round `number` agent -> controller    Report: jobs, and their flows
from this host; also sent when flows change controller -> agent    Levels: of the flows of report `number`, in its order
agent -> controller    Marked: what of the last levels could not be enforced command -> controller  Query, answered by
Answer agent -> agent         PairTalk: between the two ends of an RDMA queue pair
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from leveller.core.owners import LONGEST_NAME, NAME_PATTERN

__all__ = [
    "LONGEST",
    "SILENCE",
    "VERSION",
    "Answer",
    "Ask",
    "BadMessage",
    "FlowReport",
    "Hello",
    "JobReport",
    "Levels",
    "Marked",
    "Message",
    "PairTalk",
    "Query",
    "Refusal",
    "Report",
    "decode",
    "encode",
]

VERSION = 1
LONGEST = 16 << 20
MOST_FLOWS = 1 << 18
MOST_JOBS = 4096
MOST_SECONDS = 1e12
LONGEST_REASON = 500
#: An agent or controller that is silent for this many seconds is considered dead or hung. Polls are several times more
#: frequent.
SILENCE = 30.0

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=LONGEST_NAME, pattern=NAME_PATTERN)]
Address = Annotated[str, msgspec.Meta(max_length=45, pattern=r"^[0-9a-fA-F:.]+$")]
Port = Annotated[int, msgspec.Meta(ge=0, le=65535)]
Link = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 53)]
Seconds = Annotated[float, msgspec.Meta(ge=0, le=MOST_SECONDS)]
Positive = Annotated[float, msgspec.Meta(gt=0, le=MOST_SECONDS)]
Gpus = Annotated[int, msgspec.Meta(ge=1, le=1 << 20)]
Reason = Annotated[str, msgspec.Meta(max_length=LONGEST_REASON)]


class BadMessage(Exception):
    """The peer sent a malformed message."""


class Hello(msgspec.Struct, tag="hello", frozen=True):
    """The first message on a connection. `host` is empty for a command."""

    version: int
    host: Annotated[str, msgspec.Meta(max_length=128)] = ""


class FlowReport(msgspec.Struct, frozen=True, array_like=True):
    """A flow that leaves the host, and the links it crosses; an empty path is not known."""

    protocol: Annotated[str, msgspec.Meta(pattern=r"^(tcp|udp)$")]
    source: Address
    source_port: Port
    destination: Address
    destination_port: Port
    path: Annotated[tuple[Link, ...], msgspec.Meta(max_length=64)] = ()


class JobReport(msgspec.Struct, frozen=True):
    """A job as one host sees it.

    completed: iterations since `elapsed` seconds ago, which is 0 if no rate may be estimated from them; `ideal`:
    seconds of one alone, from `measured` ones, or None; `rate`: R, None where unknown; `user`: who runs it; `claimed`:
    the name that it asks for, where `id` differs; `problem`: why no iteration is counted; `due`: its ideal time should
    be measured again; `overdue`: it starves or pauses; `quiet`: the seconds for which this host has had none of its
    data in the network, 0 if that is unknown; `default_window`: R covers only its last steps; `stalled`: its packets
    from this host go unanswered. The rest is from the jobs file.
    """

    id: Name
    completed: Count = 0
    elapsed: Seconds = 0.0
    ideal: Positive | None = None
    measured: Count = 0
    rate: Seconds | None = None
    weight: Positive = 1.0
    gpus: Gpus = 1
    compute: Seconds | None = None
    communicate: Seconds | None = None
    flows: Annotated[list[FlowReport], msgspec.Meta(max_length=MOST_FLOWS)] = []
    user: Annotated[str, msgspec.Meta(max_length=64)] = ""
    claimed: Name | None = None
    problem: Reason = ""
    due: bool = False
    overdue: bool = False
    quiet: Seconds = 0.0
    default_window: bool = False
    stalled: bool = False


class Report(msgspec.Struct, tag="report", frozen=True):
    """All jobs of a host. `round` is the round that requested the report, or 0 if it is unsolicited."""

    number: Count
    round: Count
    jobs: Annotated[list[JobReport], msgspec.Meta(max_length=MOST_JOBS)]


class Ask(msgspec.Struct, tag="ask", frozen=True):
    """Asks for a report."""

    round: Count


class Levels(msgspec.Struct, tag="levels", frozen=True):
    """`levels` of the flows of the host's report `number`, job by job in its order, each from 0 to `count` - 1.

    first: the jobs that no other can delay
    rivals: how many other jobs a job meets, if any
    suspended: the levels are off, and what a job loses meanwhile is not to be repaid
    quiet: the jobs that have sent nothing from any host for longer than a step
    """

    number: Count
    count: Annotated[int, msgspec.Meta(ge=1, le=64)]
    levels: Annotated[list[Annotated[int, msgspec.Meta(ge=0, le=63)]], msgspec.Meta(max_length=MOST_FLOWS)]
    profiling: Annotated[list[Name], msgspec.Meta(max_length=MOST_JOBS)] = []
    first: Annotated[list[Name], msgspec.Meta(max_length=MOST_JOBS)] = []
    rivals: Annotated[dict[Name, Count], msgspec.Meta(max_length=MOST_JOBS)] = {}
    suspended: bool = False
    quiet: Annotated[list[Name], msgspec.Meta(max_length=MOST_JOBS)] = []


class Refusal(msgspec.Struct, frozen=True):
    """A flow that could not be marked as requested."""

    flow: FlowReport
    requested: int
    effective: int | None
    reason: Reason


class Marked(msgspec.Struct, tag="marked", frozen=True):
    """How many flows are marked, and which are not as asked (the first of them)."""

    marked: Count
    refused: Count
    some: Annotated[list[Refusal], msgspec.Meta(max_length=32)] = []


class Query(msgspec.Struct, tag="query", frozen=True):
    """A question of a command: "status", "explain" with a job, or "suspend" or "resume", which also get the status."""

    subject: Annotated[str, msgspec.Meta(pattern=r"^(status|explain|suspend|resume)$")]
    job: Annotated[str, msgspec.Meta(max_length=128)] = ""


class Answer(msgspec.Struct, tag="answer", frozen=True):
    """JSON."""

    body: bytes


class PairTalk(msgspec.Struct, tag="pair", frozen=True):
    """What one end of a queue pair tells the other (leveller/jobs/pairs.py: PEER)."""

    message: Annotated[bytes, msgspec.Meta(min_length=60, max_length=60)]


Message = Hello | Report | Ask | Levels | Marked | Query | Answer | PairTalk

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Returns the bytes of a message."""
    return _encoder.encode(message)


def decode(data: bytes) -> Message:
    """Decodes a message. Raises BadMessage if it is malformed or a value is out of bounds."""
    try:
        return _decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadMessage(f"not a message of version {VERSION}: {error}") from None
