"""The agent: runs the other modules of this package on one event loop."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import secrets
import struct
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from theseus_py import _core
from theseus_py.agent.evidence import collect
from theseus_py.agent.ipc.reports import RankReport
from theseus_py.agent.ipc.server import Client, Server
from theseus_py.agent.ipc.standing import Standing
from theseus_py.agent.ipc.wire import VERSION, BadFrame, Packer, Role
from theseus_py.agent.ipc.wire import Kind as Frame
from theseus_py.agent.peers.bodies import Bodies
from theseus_py.agent.peers.channel import Address, Channel, Kind, key_of
from theseus_py.agent.peers.exchange import Exchange
from theseus_py.agent.peers.inquiry import Inquiry
from theseus_py.agent.peers.probe import Prober
from theseus_py.agent.raft.carry import Carry
from theseus_py.agent.raft.handover import Handover
from theseus_py.agent.raft.job import COMPACTION, JobState, Outcome
from theseus_py.agent.raft.members import Members
from theseus_py.agent.raft.proposals import Proposals
from theseus_py.agent.raft.recovery import Recovery
from theseus_py.agent.raft.replica import Replica, slowness_of
from theseus_py.agent.raft.roster import Roster
from theseus_py.agent.recording.recorder import Recorder
from theseus_py.agent.state import StateFolder
from theseus_py.agent.status import status_of
from theseus_py.agent.trouble import MONITORS_ATTRIBUTES, Trouble
from theseus_py.errors import InternalError, SystemError_, TheseusError

__all__ = ["Agent", "Life", "MakeMonitor", "Monitor"]

_log = logging.getLogger(__name__)
_IDLE_TICK_SECONDS = 0.1
_MONITOR_SECONDS = 0.020
_RETRY_SECONDS = 3.0
_SAVE_SECONDS = 0.1  # thousands of agents announce their addresses at once
_TROUBLE_SECONDS = 0.5
_CENSUS_SECONDS = 0.5
_RETURN_STEPS = 4


@dataclass(frozen=True)
class Life:
    """When an agent exits: `grace` seconds after its last rank, or `idle_timeout` after its start if no rank came."""

    grace: float = 3.0
    idle_timeout: float = 20.0
    stay: bool = False  # never exit on its own
    keep: bool = False  # keep the state folder on exit


class Monitor(Protocol):
    """Reads the ranks' flow pages and proposes records. `tick` returns the seconds to its next call (None: 20 ms)."""

    @property
    def problem(self) -> str:
        """Why the monitor cannot work; empty if it can."""

    def tick(self) -> float | None: ...

    def describe(self) -> dict[str, Any]: ...

    def close(self) -> None: ...


type MakeMonitor = Callable[[Agent], Monitor]


class Agent:
    """One job's agent on one host."""

    def __init__(
        self,
        job: str,
        host: str,
        state: StateFolder,
        channel_address: str,
        *,
        life: Life | None = None,
        make_monitor: MakeMonitor | None = None,
    ) -> None:
        self.job, self.host = job, host
        self.address = channel_address
        self.channel = Channel(host, self._on_up, self._on_down, self._on_frame)
        self.channel.stands_by = self._stands_by
        self._addresses_unsaved = asyncio.Event()
        self.channel.on_addresses = self._addresses_unsaved.set
        self.bodies = Bodies(state.bodies, self.channel)
        self.exchange = Exchange(host, self.channel)
        self.prober = Prober(host, self.channel, self._probed_address)
        self.recorder = Recorder(self, state, lambda: self._ranks)
        self.inquiry = Inquiry(host, self.channel, self.recorder.evidence)
        self.members: Members | None = None  # of the Raft group that this agent is in
        self._roster, self._handover = Roster(host), Handover()
        self._regrouping: asyncio.Task[None] | None = None
        self._compaction_asked: object = None
        self.replica: Replica | None = None
        self.trouble: str | None = None  # why there is no replica at the moment
        self._state = state
        self._life = life or Life()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._own_nonce, self._own_ticket = secrets.randbits(64), 0
        self._server: Server | None = None
        self._end_at: float | None = None
        self._done = asyncio.Event()
        self.log_files = 0  # how many times a log file has been opened for the ranks
        self.watch = Trouble(self)
        self._monitor_failure = ""
        self.log = JobState(state.log, self._on_log, self._on_record)
        self.proposals = Proposals(self.log, self.bodies)
        self._recovery = Recovery()
        self._carry = Carry(self.log, self.proposals, self.bodies, MONITORS_ATTRIBUTES, self._warn_of_loss)
        self._monitor = None if make_monitor is None else make_monitor(self)

    # --- Life.

    async def run(self, listener: Any, *channel_listeners: Any) -> None:
        """Serves until the last rank has exited or `stop` is called.

        Removes the state folder if it is no longer needed.
        """
        await self.channel.serve(*channel_listeners)
        self._server = Server(listener, self)
        self._end_at = None if self._life.stay else time.monotonic() + self._life.idle_timeout
        kept = Members.from_saved(self._state.load("members.json"))
        if kept is not None and kept.address_of(self.host) is not None:
            self._recovery.keep(lambda: _core.SharedLogReader(str(self._state.log)))
            self._roster.resume(kept)
            self._load_addresses()
            self._join(kept)
        self._spawn(self._carry.run())
        self._spawn(self.recorder.run())
        self._spawn(self._ticks())
        self._spawn(self._monitoring())
        self._spawn(self._report_trouble())
        self._spawn(self._count_hosts())
        self._spawn(self._save_addresses())
        await self._done.wait()
        in_use = bool(self._server.ranks)
        self.recorder.close()
        self._server.close()
        for task in list(self._tasks):
            task.cancel()
        if self._monitor is not None:
            self._monitor.close()
        self._stop_replica()
        await self.prober.stop()
        await self.channel.close()
        self.bodies.close()
        self.log.writer = None
        if not in_use and not self._life.keep:
            self._state.remove()

    def stop(self) -> None:
        self._done.set()

    def _spawn[Result](self, coroutine: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        task = asyncio.ensure_future(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _ticks(self) -> None:
        while True:
            self._tick()
            if self._end_at is not None and time.monotonic() >= self._end_at:
                self.stop()
            await asyncio.sleep(_IDLE_TICK_SECONDS if self.replica is None else self.replica.tick_seconds)

    def _tick(self) -> None:
        if self.replica is None:
            return
        try:
            self.replica.tick()
            if self.replica.is_leader and self.replica.caught_up:
                self._recovery.propose(self.replica, self.log)
                self._compact(self.replica)
            self.log.flush()
            if self._handover.ends(self.log.context, time.monotonic()):
                self._welcome_all()
            self.exchange.send(self.replica.leader)
        except Exception as error:
            self._fail(error)

    def _compact(self, replica: Replica) -> None:
        asked = (replica, replica.term, replica.compacted_until)
        if replica.is_due_for_compaction and self.log.log_id and self._compaction_asked != asked:
            self._compaction_asked = asked
            replica.propose(COMPACTION, lambda _: None)

    async def _monitoring(self) -> None:
        pause, began = None, time.monotonic()
        while self._monitor is not None:
            period = pause or _MONITOR_SECONDS
            await asyncio.sleep(max(period / 2, began + period - time.monotonic()))
            began = time.monotonic()
            try:
                pause = self._monitor.tick()
                self._monitor_failure = ""
            except Exception as error:
                if not self._monitor_failure:
                    _log.exception("the monitor failed")
                self._monitor_failure = f"the agent's monitor fails: {error!r}"

    @property
    def monitor_problem(self) -> str:
        return self._monitor_failure or ("" if self._monitor is None else self._monitor.problem)

    async def _report_trouble(self) -> None:
        while self._server is not None:
            lost, warning = self.watch.lasting(time.monotonic())
            for client in self._server.ranks:
                if client.reported_trouble != (lost, warning):
                    client.reported_trouble = (lost, warning)
                    client.send(Frame.TROUBLE, Packer().text(lost).text(warning).take())
            await asyncio.sleep(_TROUBLE_SECONDS)

    # --- Agreement.

    def _join(self, members: Members) -> None:
        """Joins the job's Raft group, starting from the journal."""
        self.members = members
        key = key_of(self.job, members.group_secret)
        self.channel.join(key, members.hosts, members.to_dial(self.host), slowness_of(len(members.rows)))
        self._start_replica()

    def _start_replica(self) -> None:
        assert self.members is not None
        try:
            self.replica = Replica(
                self.host,
                self.members.voters,
                self._state.raft,
                lambda host, payload: self.channel.send(host, Kind.RAFT, payload),
                self.log.apply,
                slowness=slowness_of(len(self.members.rows)),
            )
        except (OSError, ValueError, TheseusError) as error:
            return self._fail(error)
        for host in self.channel.connected:
            self.replica.connected(host)
        self.proposals.replica = self.replica
        self.trouble = None

    def _fail(self, error: Exception) -> None:
        """Handles a Raft failure (a full disk or a bug).

        Ranks keep their log, and the replica restarts from the journal.
        """
        _log.error("Raft stopped and will be restarted: %s", error, exc_info=not isinstance(error, OSError))
        self.trouble = f"the agent's journal cannot be written ({error})" if isinstance(error, OSError) else repr(error)
        self._stop_replica()
        self._spawn(self._restart_replica_later())

    async def _restart_replica_later(self) -> None:
        await asyncio.sleep(_RETRY_SECONDS)
        if self.replica is None and self.members is not None:
            self.log.replay()
            self._start_replica()

    def _stop_replica(self) -> None:
        if self.replica is not None:
            replica, self.replica = self.replica, None
            replica.close()
        self.proposals.replica = None
        self.proposals.close()

    @property
    def _connected(self) -> frozenset[str]:
        return frozenset[str]().union(*{client.connected.hosts for client in self._ranks})

    @property
    def left_by(self) -> frozenset[str]:
        """The hosts that have said that they go on without this one."""
        return self._roster.left_by

    async def _count_hosts(self) -> None:
        while True:
            await asyncio.sleep(_CENSUS_SECONDS)
            if self._roster.count(time.monotonic(), self._connected, is_calling=self.recorder.is_calling):
                self._follow_roster()

    def _follow_roster(self) -> None:
        """Tells the ranks and the other agents of a changed member list."""
        merged = self._roster.merged
        assert merged is not None
        payload = merged.encode()
        for client in self._ranks:
            client.send(Frame.MEMBERS, payload)
        if self._regrouping is not None and not self._regrouping.done():
            return
        if self.members is None or self.members.group_secret == merged.group_secret:
            self._save(merged)
            if self.members is None:
                self._join(merged)
            return
        # Ranks tell only the hosts of communicators that still exist.
        told = merged.hosts | merged.gone if merged.census else merged.hosts
        for host in [] if self._roster.is_replaced else told.intersection(self.channel.connected):
            self.channel.send(host, Kind.MEMBERS, payload)
        self._regrouping = self._spawn(self._regroup())

    async def _regroup(self) -> None:
        """Begins a new log with the merged members. Ranks keep their context until all of them have the new log."""
        # When two parts of a job meet again, each list says that the other's hosts are gone, until these answer.
        for _ in range(_RETURN_STEPS):
            if (merged := self._roster.merged) and merged.census and merged.gone & self._connected:
                await asyncio.sleep(_CENSUS_SECONDS)
        before, self.members = self.members, None
        self._stop_replica()
        await self.prober.stop()
        await self.channel.leave()
        assert self._roster.merged is not None
        # The log of a host that was away would bring back what the others have removed since.
        if self._roster.is_replaced or (before is not None and self._roster.merged.went_on_without(self.host, before)):
            self._carry.clear()
            self._handover = Handover()
        else:
            self._carry.add(self.log.context)
            self._handover.begin(self.log.context, time.monotonic())
        self.log.reset()
        self.bodies.close()
        self._recovery = Recovery()
        self.proposals.expect_new_log()
        self._state.forget(keep_plans=not self._roster.is_replaced)
        self._roster.is_replaced = False
        self._save(self._roster.merged)
        self._join(self._roster.merged)

    def _load_addresses(self) -> None:
        saved = self._state.load("addresses.json")
        for host, text in saved.items() if isinstance(saved, dict) else ():
            self.channel.take_addresses(host, str(text))

    async def _save_addresses(self) -> None:
        """A restarted agent needs them where the NICs of the member list are dead."""
        while True:
            await self._addresses_unsaved.wait()
            self._addresses_unsaved.clear()
            try:
                texts = {host: ",".join(each) for host, each in self.channel.other_addresses.items()}
                self._state.save("addresses.json", texts)
            except OSError as error:
                _log.error("cannot save the other agents' addresses, so a restart would lose them: %s", error)
            await asyncio.sleep(_SAVE_SECONDS)

    def _save(self, members: Members) -> None:
        self._addresses_unsaved.set()  # the folder may have been emptied
        try:
            self._state.save("port", int(self.address.rpartition(":")[2]))
            self._state.save("members.json", members.to_save())
            self._save_ranks()
        except OSError as error:
            _log.error("cannot save the member list, so a restart would lose it: %s", error)

    def _stands_by(self, host: str) -> bool:
        """A link between two followers matters only once their leader is lost."""
        leader = None if self.replica is None else self.replica.leader
        return leader is not None and leader != host and self.channel.is_connected(leader)

    def _on_up(self, host: str) -> None:
        if self.replica is not None:
            self.replica.connected(host)

    def _on_down(self, host: str) -> None:
        self.exchange.forget(host)
        if self.replica is not None:
            self.replica.lost(host)

    def _on_frame(self, host: str, kind: int, payload: bytes) -> None:
        try:
            if kind == Kind.RAFT and self.replica is not None:
                self.replica.received(host, payload)
            elif kind == Kind.FETCH:
                self.bodies.on_fetch(host, payload)
            elif kind == Kind.CHUNK:
                self.bodies.on_chunk(payload)
            elif kind == Kind.ROWS:
                self.exchange.receive(host, payload)
            elif kind == Kind.DIRECTIVE:
                self.exchange.on_directive(host, payload)
            elif kind == Kind.MEMBERS:
                if self._roster.hear(Members.decode(payload), self.address):
                    self._follow_roster()
            elif kind in (Kind.ASK, Kind.REPLY):
                self.inquiry.on_frame(host, kind, payload)
            elif kind == Kind.RECORD:
                self.recorder.on_frame(host, payload)
            elif kind == Kind.PROBE:
                self.prober.on_probe(host, payload)
            elif kind == Kind.PROBED:
                self.prober.on_probed(host, payload)
        except (ValueError, struct.error) as error:
            _log.warning("malformed frame from %s: %s", host, error)
        except Exception as error:
            self._fail(error)

    def _probed_address(self, host: str) -> Address | None:
        """Returns the address of a host's agent; None for loopback addresses without virtual NICs to probe."""
        text = None if self.members is None else self.members.address_of(host)
        address = None if text is None else Address.parse(text)
        return None if address is None or (address.is_loopback and not self.prober.virtual_nics) else address

    def _on_record(self, record: bytes) -> None:
        fields = _core.decode_record(record)
        if fields["kind"] == "schedule" and not fields["algorithm"]:
            self.bodies.want(fields["plan_hash"], fields["plan_bytes"])
        elif fields["kind"] == "attribute":
            self._carry.on_attribute(fields["name"])

    def _on_log(self) -> None:
        self.log_files += 1
        if self.log.context is not None and self.log.first > 0:
            self.bodies.keep_only({each["plan_hash"] for each in self.log.context.schedules()})
        self._welcome_all()

    def _welcome_all(self) -> None:
        for client in [] if self._server is None else list(self._server.clients):
            if client.greeted:
                self._welcome(client)

    def _warn_of_loss(self, text: str) -> None:
        self.watch.warnings["carry"] = text

    def propose(self, fields: dict[str, Any], body: bytes | None = None) -> asyncio.Future[Outcome]:
        """Proposes a record for the monitor and returns its future outcome. Raises TheseusError if it is invalid."""
        record = _core.encode_record(fields)
        if body is not None:
            self.bodies.store(fields["plan_hash"], body)
        self._own_ticket += 1
        return self.proposals.agree(struct.pack("<QQ", self._own_nonce, self._own_ticket), record)

    def rank_flow_pages(self) -> list[tuple[int, int]]:
        """Returns a key and the flow page descriptor of each local rank's process that has one."""
        return [(client.nonce, client.flow_page) for client in self._ranks if client.flow_page is not None]

    def rank_reports(self) -> list[tuple[float, RankReport]]:
        """Returns the local ranks' latest reports, with their arrival times (time.monotonic)."""
        return [each for client in self._ranks for each in client.reports.newest()]

    def rank_standings(self) -> list[Standing]:
        """Returns the log position of each local process that has reported one."""
        return [client.standing for client in self._ranks if client.standing is not None]

    def describe_monitor(self) -> dict[str, Any] | None:
        """Returns the monitor's status."""
        return None if self._monitor is None else self.recorder.name_findings(self._monitor.describe())

    def name_of(self, host: str) -> str:
        """Returns the name by which an operator knows a member, or else its address."""
        return self.recorder.name_of(host)

    @property
    def log_path(self) -> Path:
        """The path of the job log on this host, once it exists."""
        return self._state.log

    # --- Clients (server.Handler).

    def accepts(self, job: str, host: str) -> bool:
        return (job, host) == (self.job, self.host) or (job, host) == ("", "")

    def greet(self, client: Client) -> None:
        if client.role == Role.RANK:
            self._end_at = None
            self._ranks_changed()
        self._welcome(client)
        if client.role == Role.RANK and self._roster.merged is not None and self._roster.is_vouched_for:
            client.send(Frame.MEMBERS, self._roster.merged.encode())

    def leave(self, client: Client) -> None:
        self._roster.forget(client, (each for each in self._ranks if each.reports.newest()))
        if client.role != Role.RANK:
            return
        self._ranks_changed()
        if self._server is not None and not self._server.ranks and not self._life.stay:
            self._end_at = time.monotonic() + self._life.grace

    def _ranks_changed(self) -> None:
        try:
            self._save_ranks()
        except OSError as error:
            _log.error("cannot save the list of ranks: %s", error)

    def _save_ranks(self) -> None:
        if self._server is not None and self._server.ranks:
            self._state.save_ranks(client.pid for client in self._server.ranks)

    def _welcome(self, client: Client) -> None:
        if client.role == Role.RANK:
            with contextlib.suppress(OSError):  # the rank then opens the folder by its path
                folder = os.open(self._state.bodies, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
                try:
                    client.send(Frame.FOLDER, b"", folder)
                finally:
                    os.close(folder)
        writer = None if client.role == Role.RANK and self._handover.withholds else self.log.writer
        payload = Packer().u32(VERSION).u64(0 if writer is None else self.log.log_id).text(self.address)
        payload.text(self.job).text(self.host).text(str(self._state.bodies))
        client.send(Frame.WELCOME, payload.take(), None if writer is None else writer.fileno())

    def on_members(self, client: Client, payload: bytes) -> None:
        try:
            heard = Members.decode(payload)
        except ValueError as error:
            raise BadFrame(str(error)) from None
        if self._roster.hear_rank(client, heard, self.address):
            self._follow_roster()
        elif self._roster.merged is not None:
            client.send(Frame.MEMBERS, self._roster.merged.encode())

    def kept_log(self, descriptor: int) -> None:
        if self.log.log_id == 0:
            self._recovery.keep(lambda: _core.SharedLogReader.from_fd(os.dup(descriptor)))

    def former_log(self, descriptor: int, plans: str) -> None:
        with contextlib.suppress(TheseusError):
            self._carry.add_file(_core.SharedLogReader.from_fd(os.dup(descriptor)), Path(plans))

    def append(self, client: Client, ticket: int, record: bytes, descriptor: int | None) -> None:
        client.appends.append((ticket, record, descriptor))
        if len(client.appends) == 1:
            self._spawn(self._take_appends(client))

    async def _take_appends(self, client: Client) -> None:
        """One task takes all appends of a client, so they keep their order."""
        while client.appends:
            await self._append(client, *client.appends[0])
            client.appends.popleft()

    async def _append(self, client: Client, ticket: int, record: bytes, descriptor: int | None) -> None:
        try:
            await self.proposals.examine(record, descriptor)
            await self.proposals.log_begun()
            await self._carry.finished()
            agreed = self.proposals.agree(struct.pack("<QQ", client.nonce, ticket), record)
            agreed.add_done_callback(lambda _: self._answer(client, ticket, agreed.result()))
        except TheseusError as error:
            client.send_result(ticket, error.code, error.message)
        except Exception as error:
            _log.exception("an append failed")
            client.send_result(ticket, InternalError.code, f"the agent failed: {error!r}")
        finally:
            if descriptor is not None:
                os.close(descriptor)

    def _answer(self, client: Client, ticket: int, outcome: Outcome) -> None:
        if outcome[0] == 0 and self.log.frozen:
            outcome = (SystemError_.code, f"the record is agreed on, but ranks cannot read it: {self.log.frozen}")
        client.send_result(ticket, *outcome)

    def query(self, client: Client, ticket: int, subject: str) -> None:
        if subject == "evidence":
            self._spawn(self._send_evidence(client, ticket))
            return
        unknown = {"error": f"unknown query '{subject}': expected 'status' or 'evidence'"}
        answer = self.status() if subject == "status" else unknown
        client.send(Frame.ANSWER, Packer().u64(ticket).text(json.dumps(answer)).take())

    async def _send_evidence(self, client: Client, ticket: int) -> None:
        client.send(Frame.ANSWER, Packer().u64(ticket).text(await collect(self, self.recorder.listed)).take())

    def status(self) -> dict[str, Any]:
        """Returns everything that `theseus status` shows."""
        return status_of(self, self.watch, self.recorder.listed) | self.recorder.describe()

    @property
    def rank_pids(self) -> list[int]:
        return sorted(client.pid for client in self._ranks)

    @property
    def _ranks(self) -> list[Client]:
        return [] if self._server is None else self._server.ranks
