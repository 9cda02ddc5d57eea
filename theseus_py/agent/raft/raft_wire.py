"""Raft's messages as they travel between agents: pysyncobj's dicts, as MessagePack of declared types.

pysyncobj would unpickle snapshots and entries that arrive in parts. Neither occurs here (snapshots have a message of
our own, and entries are short), so their fields are not declared and a message that has one is
refused.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

__all__ = ["LONGEST_COMMAND", "decode_message", "encode_message"]

LONGEST_COMMAND = 2 << 20  # twice the longest record (csrc/context/record.h)

_LARGEST = 1 << 62
_Number = Annotated[int, msgspec.Meta(ge=0, le=_LARGEST)]
_Command = Annotated[bytes, msgspec.Meta(min_length=1, max_length=LONGEST_COMMAND)]


class _Message(msgspec.Struct, tag_field="type", forbid_unknown_fields=True):
    pass


class _RequestVote(_Message, tag="request_vote"):
    term: _Number
    last_log_index: _Number
    last_log_term: _Number


class _Vote(_Message, tag="response_vote"):
    term: _Number


class _AppendEntries(_Message, tag="append_entries", rename={"index": "prevLogIdx", "index_term": "prevLogTerm"}):
    term: _Number
    commit_index: _Number
    entries: list[tuple[_Command, _Number, _Number]]  # command, index, term
    index: _Number | None  # of the entry before these; None: the leader has no such entry
    index_term: _Number | None

    def __post_init__(self) -> None:
        for offset, (_, index, _) in enumerate(self.entries, 1):
            if self.index is None or index != self.index + offset:
                raise ValueError("the entries are not consecutive")


class _Acknowledgement(_Message, tag="next_node_idx"):
    term: _Number
    next_node_idx: Annotated[int, msgspec.Meta(ge=2, le=_LARGEST)]  # every log has entry 1
    reset: bool
    success: bool


class _Proposal(_Message, tag="apply_command"):
    command: _Command
    request_id: _Number


class _ProposalResult(_Message, tag="apply_command_response"):
    request_id: _Number
    log_idx: _Number = 0
    log_term: _Number = 0
    error: _Number | None = None


class _SnapshotPart(_Message, tag="snapshot"):
    index: _Number  # of the last entry that the snapshot stands for
    index_term: _Number
    offset: _Number
    total: _Number
    data: _Command


_DECODER = msgspec.msgpack.Decoder(
    _RequestVote | _Vote | _AppendEntries | _Acknowledgement | _Proposal | _ProposalResult | _SnapshotPart
)


def encode_message(message: dict[str, Any]) -> bytes:
    """Returns the bytes of one of pysyncobj's messages."""
    return msgspec.msgpack.encode(message)


def decode_message(payload: bytes) -> dict[str, Any]:
    """Returns the message in pysyncobj's form. ValueError: it is malformed."""
    try:
        message = _DECODER.decode(payload)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"not a Raft message: {error}") from None
    fields: dict[str, Any] = msgspec.to_builtins(message, builtin_types=(bytes,))
    return fields
