"""What NCCL's transports survive, as a program in a network namespace of its own: LIBRARY CASE SECONDS."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import product

from abi.net_cases import PIECE, connection
from process.resets import tcp_sockets
from site_plugin.cases import SILENT, UP, site

from benchmarks.verbs import net_harness as net
from benchmarks.verbs.net_harness import End, Plugin, TwoProcesses, transfer, until

LIBRARY, CASE, SECONDS = sys.argv[1], sys.argv[2], float(sys.argv[3])


@contextmanager
def dropping(match: str, verdict: str = "drop") -> Iterator[None]:
    rules = f"table inet outage {{\nchain input {{\ntype filter hook input priority 0\n{match} {verdict}\n}}\n}}\n"
    subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)
    yield
    subprocess.run(["nft", "delete table inet outage"], check=True)


def meanwhile(*steps: Callable[[], object]) -> None:
    """Makes NCCL's calls for the length of the outage."""
    end = time.monotonic() + SECONDS
    while time.monotonic() < end:
        for step in steps:
            step()
        time.sleep(0.01)


def finish(sender: End, receiver: End, messages: int) -> None:
    until(lambda: (sender.send(iter([])), receiver.receive(iter([])), receiver.done == messages or None)[2])


def all_nics_out(plugin: Plugin) -> None:
    """With a stream, a first send, a sender that closes after its last one, and a connect."""
    used, fresh, closed = pairs = [[End(plugin, end) for end in plugin.pair()] for _ in range(3)]
    for pair in (used, closed):
        transfer(*pair, [100])
    _, handle = plugin.listen()
    with dropping(""):
        steps = [partial(step, iter([100])) for sender, receiver in pairs for step in (sender.send, receiver.receive)]
        meanwhile(*steps, partial(plugin.connect, handle))
        assert [receiver.done for _, receiver in pairs] == [1, 0, 1] and closed[0].done == 2
        closed[0].close("closeSend")
    for pair, messages in ((used, 2), (fresh, 1), (closed, 2)):
        finish(*pair, messages)
    until(partial(plugin.connect, handle))


def closed_before_a_late_receiver(plugin: Plugin) -> None:
    """The kernel has taken more than the receiver has room for."""
    sender, receiver = (End(plugin, end) for end in plugin.pair())

    def is_full() -> bool | None:
        """Bytes also wait for a delayed acknowledgement. Only a closed window makes the probes back off."""
        sockets = subprocess.check_output(["ss", "-HOtio"], text=True)
        return "notsent" in sockets and (bool(re.search("persist.*backoff.*notsent", sockets)) or None)

    while not until(is_full):
        until(partial(sender.send, iter([PIECE // 4])))
    until(partial(sender.send, iter([PIECE // 4])))
    sender.close("closeSend")
    meanwhile()
    receive = partial(receiver.receive, iter([PIECE // 4] * sender.done))
    for _ in range(sender.done):
        until(receive)


def failure_of(step: Callable[[], object]) -> str:
    try:
        until(step)
    except net.PluginError as error:
        return str(error)
    return ""


def data_refused(plugin: Plugin) -> None:
    os.environ["NCCL_SOCKET_RETRY_CNT"] = "3"
    plugin.pair()  # opens the control session, which the next connection shares
    with dropping("tcp flags & (syn | ack) == syn", "reject with tcp reset"):
        sender = End(plugin, plugin.pair()[0])
        assert "refused (NCCL_SOCKET_RETRY_CNT)" in failure_of(partial(sender.send, iter([100])))


def control_out(plugin: Plugin) -> None:
    """Registrations, first sends and closes do not wait."""
    ends = plugin.pair()
    with connection(plugin) as later, ExitStack() as stack:
        transfer(*later, [100])
        ports = {
            end.getsockname()[1]
            for end in tcp_sockets(stack)
            if end.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
        }
    listed = ", ".join(map(str, ports))
    with dropping(f"tcp dport {{ {listed} }} drop\ntcp sport {{ {listed} }}"):
        sender, receiver = (End(plugin, end) for end in ends)
        meanwhile(partial(transfer, sender, receiver, [100]))
        sender.close("closeSend")
        receiver.close("closeRecv")


def devices_of_site_out(plugin: Plugin) -> None:
    with connection(plugin, devices=(0, 1)) as (sender, receiver):
        transfer(sender, receiver, [100])
        site("link")[:] = [SILENT] * 4
        meanwhile(partial(sender.send, iter([100])), partial(receiver.receive, iter([100])))
        assert receiver.done == 1
        site("link")[:] = [UP] * 4
        finish(sender, receiver, 2)


def stopped_ranks(_plugin: Plugin) -> None:
    with TwoProcesses(LIBRARY, [{}, {}]) as stream:
        for rank in (stream.sender, stream.receiver):
            stream.wait_for(100)
            rank.send_signal(signal.SIGSTOP)
            meanwhile()
            rank.send_signal(signal.SIGCONT)
        stream.wait_for(100)


def killed_ranks(_plugin: Plugin) -> None:
    """Away from loopback a refusal may be a firewall's, and after resets no clean end confirms it."""
    commands = "link add nic0 up type veth peer nic1\nlink set nic1 up\naddress add 192.0.2.1/24 dev nic0\n"
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
    for order, resets in product((1, -1), (False, True)):
        with TwoProcesses(LIBRARY, [{"NCCL_SOCKET_IFNAME": "=nic0"}] * 2) as stream:
            killed, other = (stream.sender, stream.receiver)[::order]
            stream.wait_for(40)
            if resets:
                killed.send_signal(signal.SIGSTOP)
                assert subprocess.check_output(["ss", "-HKt", "dst", "192.0.2.1"])
            killed.kill()
            assert other.wait(50) == net.REMOTE_ERROR


def forks(plugin: Plugin) -> None:
    """A child that runs its exit handlers leaves the connection alone."""
    with connection(plugin) as ends:
        transfer(*ends, [PIECE])
        if (child := os.fork()) == 0:
            sys.exit(0)
        transfer(*ends, [PIECE] * 20)
        assert os.waitpid(child, 0)[1] == 0
        transfer(*ends, [PIECE] * 20)


if __name__ == "__main__":
    if subprocess.check_output(["ip", "link", "show", "up"]):
        sys.exit("this runs only in a new network namespace")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    globals()[CASE](Plugin(LIBRARY, net.VERSIONS[-1]))
