"""Jobs in pods and sandboxes. `pods.py NAME` runs one case inside namespaces of its own, with no route out.

Ranks are forked, since starting Python costs more than all that they do.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import io
import os
import resource
import signal
import socket
import struct
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
from pyroute2 import IPRoute

import theseus_py
from theseus_py import Communicator, _core
from theseus_py.settings import seconds
from theseus_py.testbed import kernel

LIBC = ctypes.CDLL(None, use_errno=True)
FOLDER = Path(sys.argv[2])
CALLS = {  # on x86-64 and on aarch64
    "fallocate": (285, 47),
    "getrandom": (318, 278),
    "membarrier": (324, 283),
    "memfd_create": (319, 279),
    "pidfd_open": (434, 434),
    "prctl": (157, 167),
    "process_vm_readv": (310, 270),
    "sched_getaffinity": (204, 123),
    "sched_setaffinity": (203, 122),
    "socket": (41, 198),
}
Body = Callable[[int], object]


class Host:
    """A network namespace with loopback."""

    def __init__(self) -> None:
        self.namespace = kernel.enter_own_network()
        self.up("lo")
        kernel.enter(OUTSIDE)

    def up(self, name: str, *addresses: str) -> None:
        with kernel.inside(self.namespace, OUTSIDE), IPRoute() as route:
            (index,) = route.link_lookup(ifname=name)
            if addresses:
                route.flush_addr(index=index)
            for address in addresses:
                ip, _, bits = address.partition("/")
                route.addr("add", index=index, address=ip, prefixlen=int(bits), flags=0x02)  # usable at once
            route.link("set", index=index, state="up")

    def dead_end(self, name: str, *addresses: str) -> None:
        cable(name, self, addresses, Host(), ())

    def wait_for_carrier(self, name: str) -> None:
        with kernel.inside(self.namespace, OUTSIDE), IPRoute() as route:
            while not route.link("get", ifname=name)[0]["flags"] & 0x40:
                time.sleep(0.01)


def cable(name: str, a: Host, of_a: Sequence[str], b: Host, of_b: Sequence[str]) -> None:
    with kernel.inside(a.namespace, OUTSIDE), IPRoute() as route:
        route.link("add", ifname=name, kind="veth", peer={"ifname": name, "net_ns_fd": b.namespace})
    a.up(name, *of_a)
    b.up(name, *of_b)
    a.wait_for_carrier(name)
    b.wait_for_carrier(name)


def refuse(error: int, *names: str, first_argument: int | None = None) -> None:
    """Install a seccomp filter under which these system calls fail."""
    load, jump_if, give = 0x20, 0x15, 0x06
    program = []
    for name in names:
        number = CALLS[name][os.uname().machine == "aarch64"]
        check = [] if first_argument is None else [(load, 0, 0, 16), (jump_if, 0, 1, first_argument)]
        program += [(load, 0, 0, 0), (jump_if, 0, len(check) + 1, number), *check, (give, 0, 0, 0x50000 | error)]
    program.append((give, 0, 0, 0x7FFF0000))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in program))
    assert LIBC.prctl(38, 1, 0, 0, 0) == 0
    assert LIBC.prctl(22, 2, struct.pack("HP", len(program), ctypes.addressof(code)), 0, 0) == 0


def hide(*folders: str) -> None:
    """Cover folders with empty, read-only ones."""
    kernel.enter_own_mounts()
    for folder in folders:
        assert LIBC.mount(b"none", folder.encode(), b"tmpfs", 1, None) == 0


def run(hosts: Sequence[Host], body: Body, prepare: Body = bool, **settings: str) -> list[str]:
    """Run a rank on each host, and return the lines that Theseus printed. Fails if a rank does."""
    children = []
    with tempfile.TemporaryFile("a+", dir=FOLDER) as output:
        for rank, host in enumerate(hosts):
            if pid := os.fork():
                children.append(pid)
                continue
            try:
                os.dup2(output.fileno(), 2)
                kernel.enter(host.namespace)
                os.environ.update({"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500", **settings})
                os.environ.update(RANK=str(rank), WORLD_SIZE=str(len(hosts)), THESEUS_INIT_TIMEOUT="30")
                prepare(rank)
                _core.reload_settings()
                body(rank)
                os._exit(0)
            except BaseException as error:
                print(f"rank {rank}: {error!r}", file=sys.stderr, flush=True)
            os._exit(1)
        statuses = [os.waitpid(pid, 0)[1] for pid in children]
        output.seek(0)
        lines = output.read().splitlines()
    assert not any(statuses), (statuses, lines)
    return [line for line in lines if line.startswith("theseus")]


def check_sums(communicator: Communicator) -> None:
    for values in (np.empty(1, np.float32), np.empty(1 << 18, np.float32), theseus_py.empty(1 << 18, np.float32)):
        values[:] = communicator.rank + 1
        communicator.all_reduce(values)
        assert (values == sum(range(communicator.ranks + 1))).all()


def sums(_: int) -> None:
    with Communicator.from_env() as communicator:
        check_sums(communicator)


def sums_over(*rails: str) -> Body:
    def body(rank: int) -> None:
        sums(rank)
        assert [name for name, _ in _core.local_rails()] == list(rails), _core.local_rails()

    return body


def pair(of_a: Sequence[str], of_b: Sequence[str], dead_ends: dict[str, str]) -> list[Host]:
    """Two hosts with eth0 between them, after interfaces that lead nowhere."""
    hosts = [Host(), Host()]
    hosts[1].dead_end("veth12ab")  # so that the hosts number their interfaces differently
    for name, address in dead_ends.items():
        for host in hosts:
            host.dead_end(name, address)
    cable("eth0", hosts[0], of_a, hosts[1], of_b)
    return hosts


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def dead_ends_are_no_rails() -> None:
    dead_ends = {"pod-id-link0": "169.254.170.23/32", "side0": "192.168.9.1/24", "cni0": "10.244.0.1/24"}
    hosts = pair(["10.0.0.1/24"], ["10.0.0.2/24"], dead_ends)
    cable("eth1", hosts[0], ["10.0.1.1/24"], hosts[1], ["10.0.1.2/24"])
    assert run(hosts, sums_over("eth0", "eth1"), MASTER_ADDR="10.0.0.1") == []
    assert run(hosts, sums_over("eth0", "eth1"), MASTER_ADDR="10.0.1.1") == []


def ipv6_pods() -> None:
    hosts = pair(["172.16.0.2/32", "fd00::1/64"], ["172.16.0.2/32", "fd00::2/64"], {"v4if0": "169.254.172.2/22"})
    assert run(hosts, sums_over("eth0"), MASTER_ADDR="fd00::1") == []


def only_link_local_addresses() -> None:
    hosts = pair(["fe80::1/64"], ["fe80::2/64"], {})
    assert run(hosts, sums, NCCL_SOCKET_IFNAME="fe80::1,fe80::2", MASTER_ADDR="fe80::1%eth0") == []


def one_host_outlives_its_address() -> None:
    def body(rank: int) -> None:
        with Communicator.from_env() as communicator:
            check_sums(communicator)
            if rank == 0:
                host.up("eth0", "10.0.0.7/24")
                kernel.enter(host.namespace)
            communicator.barrier()
            check_sums(communicator)
            child = communicator.split(0)
            assert child is not None
            with child:
                check_sums(child)

    host = Host()
    host.dead_end("eth0")
    for shared_memory in "10":
        host.up("eth0", "10.0.0.1/24")
        assert run([host] * 2, body, THESEUS_SHM=shared_memory, THESEUS_TIMEOUT="30") == []


def shared_memory_is_refused() -> None:
    host = Host()
    for prepare, cause in (
        (lambda _: refuse(errno.ENOSYS, "memfd_create"), "memfd_create"),
        (lambda rank: rank == 0 and refuse(errno.EPERM, "memfd_create"), "memfd_create"),
        (lambda _: resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 16, 1 << 16)), "ulimit -f"),
    ):
        (line,) = run([host] * 3, sums, prepare)
        assert cause in line and "NCCL_SHM_DISABLE=1" in line and "ulimit -n" not in line, line
        assert run([host] * 3, sums, prepare, NCCL_SHM_DISABLE="1") == []


def one_host_of_two_lacks_shared_memory() -> None:
    def body(rank: int) -> None:
        with Communicator.from_env() as communicator:
            check_sums(communicator)
            assert ("memfd:theseus " in Path("/proc/self/maps").read_text()) == (rank < 2)

    a, b = pair(["10.0.0.1/24"], ["10.0.0.2/24"], {})
    prepare = lambda rank: rank == 2 and refuse(errno.EPERM, "memfd_create")  # noqa: E731
    assert len(run([a, a, b, b], body, prepare, MASTER_ADDR="10.0.0.1", THESEUS_CMA="0")) == 1


def other_calls_are_refused() -> None:
    host = Host()
    others = sorted(CALLS.keys() - {"memfd_create", "socket"})
    for error, ranks in ((errno.ENOSYS, (0, 1)), (errno.EPERM, (1,))):

        def prepare(rank: int, error: int = error, ranks: tuple[int, ...] = ranks) -> None:
            if rank in ranks:
                refuse(error, *others)

        (line,) = run([host] * 2, sums, prepare)
        assert "process_vm_readv" in line, line
        assert run([host] * 2, sums, prepare, THESEUS_CMA="0") == []


def ranks_of_two_users() -> None:
    """A user namespace without a mapping makes its processes nobody."""
    prepare = lambda rank: rank == 1 and LIBC.unshare(0x10000000)  # noqa: E731
    (line,) = run([Host()] * 2, sums, prepare)
    assert "different users" in line, line


def netlink_is_refused() -> None:
    def prepare(_: int) -> None:
        refuse(errno.EPERM, "socket", first_argument=socket.AF_NETLINK)

    for ours, theirs in (("10.0.0.1/24", "10.0.0.2/24"), ("fd00::1/64", "fd00::2/64")):
        hosts = pair([ours], [theirs], {})
        assert run(hosts, sums_over("eth0"), prepare, MASTER_ADDR=ours.partition("/")[0]) == []


def proc_is_hidden() -> None:
    """Hosts must still be told apart, and the ranks of one must still share memory."""
    a, b = pair(["10.0.0.1/24"], ["10.0.0.2/24"], {})
    prepare = lambda _: hide("/proc", "/sys", "/dev/shm")  # noqa: E731

    def body(rank: int) -> None:
        with Communicator.from_env() as communicator:
            check_sums(communicator)
            peers = communicator.describe_peers()
        assert [peer for peer in range(4) if peer != rank and ", shm" in peers[peer]] == [rank ^ 1], peers

    assert run([a, a, b, b], body, prepare, MASTER_ADDR="10.0.0.1", THESEUS_CMA="0") == []


def agents_meet_by_the_rails_of_their_ranks() -> None:
    """The first interface looks as good as eth0, the usual folders of the agents' state cannot be written, and the
    ranks of one host have no shared memory.
    """

    def body(_: int) -> None:
        from theseus_py.agent.client import connect

        def addresses() -> str:
            with contextlib.suppress(theseus_py.errors.TheseusError), connect("pods") as agent:
                return agent.query("status").decode()
            return ""

        with Communicator.from_env() as communicator:
            wait_until(lambda: all(address in addresses() for address in ("10.0.0.1", "10.0.0.2")))
            assert "192.168.9.1" not in addresses()
            communicator.barrier()

    hosts = pair(["10.0.0.1/24"], ["10.0.0.2/24"], {"side0": "192.168.9.1/24"})
    hosts.append(hosts[0])
    settings = {
        "THESEUS_SHM": "0",
        "XDG_RUNTIME_DIR": "/sys",
        "TMPDIR": "/missing",
        "HOME": "/missing",
        "THESEUS_STATE_DIR": "",
    }
    run(
        hosts,
        body,
        lambda _: hide("/sys"),
        MASTER_ADDR="10.0.0.1",
        THESEUS_AGENT="on",
        THESEUS_JOB_ID="pods",
        **settings,
    )


def torch_body(body: Body, master: str, backend: str = "gloo") -> Body:
    import torch
    import torch.distributed as dist

    def joined(rank: int) -> None:
        os.environ["THESEUS_REPLACE_GLOO"] = "1"
        _core.reload_settings()
        size = int(os.environ["WORLD_SIZE"])
        with contextlib.redirect_stderr(io.StringIO()) as said:
            dist.init_process_group(backend, f"tcp://{master}:29400", rank=rank, world_size=size)
        sys.stderr.writelines(line for line in said.getvalue().splitlines(True) if "this job asks for gloo" not in line)
        sys.stderr.flush()
        body(rank)
        total = torch.ones(1 << 18)
        dist.all_reduce(total)
        assert total.eq(size).all()
        dist.destroy_process_group()

    return joined


def torch_follows_gloo() -> None:
    import torch.distributed as dist

    def refused(rank: int) -> None:
        try:
            torch_body(bool, "10.0.0.1")(rank)
        except dist.DistBackendError as error:
            assert "GLOO_SOCKET_IFNAME names 'eth'" in str(error), error
        else:
            raise AssertionError("a prefix was taken for a name")

    os.environ["THESEUS_TORCH_ADAPTER"] = "python"
    hosts = pair(["10.0.0.1/24"], ["10.0.0.2/24"], {"eth9": "192.168.9.1/24", "side0": "192.168.8.1/24"})
    cable("data", hosts[0], ["10.0.1.1/24"], hosts[1], ["10.0.1.2/24"])
    named = {"GLOO_SOCKET_IFNAME": "eth0,data", "NCCL_SOCKET_IFNAME": "eth9", "GLOO_DEVICE_TRANSPORT": "TCP_TLS"}
    (line,) = run(hosts, torch_body(bool, "10.0.0.1"), **named)
    assert "GLOO_DEVICE_TRANSPORT has no effect" in line and "not encrypted" in line, line
    # Each kind of communicator keeps to its own variable.
    both = {"GLOO_SOCKET_IFNAME": "eth0", "NCCL_SOCKET_IFNAME": "data", "MASTER_ADDR": "10.0.1.1"}
    assert run(hosts, torch_body(sums_over("data"), "10.0.0.1"), **both) == []
    # A program that names Theseus follows NCCL's variable first.
    other = {"GLOO_SOCKET_IFNAME": "eth9", "NCCL_SOCKET_IFNAME": "data"}
    assert run(hosts, torch_body(bool, "10.0.0.1", "theseus"), **other) == []
    # Without any variable, the way to the store counts.
    assert run(hosts, torch_body(bool, "10.0.1.1")) == []
    for name, value in (("IFNAME", "nosuch0"), ("IFNAME", "lo"), ("FAMILY", "AF_UNIX")):
        assert run(hosts, torch_body(bool, "10.0.1.1"), **{f"NCCL_SOCKET_{name}": value}) == []
    run(hosts, refused, GLOO_SOCKET_IFNAME="eth")


def paused_ranks() -> None:
    """Ranks are stopped for longer than the heartbeats' limit, while a rank of their host and of another wait."""
    import torch
    import torch.distributed as dist

    def pause() -> None:
        own = os.getpid()
        if (waker := os.fork()) == 0:
            time.sleep(seconds("THESEUS_HEARTBEAT_TIMEOUT") + 2)
            os.kill(own, signal.SIGCONT)
            os._exit(0)
        os.kill(own, signal.SIGSTOP)
        os.waitpid(waker, 0)

    def pauses(rank: int) -> None:
        dist.barrier()
        if rank in (0, 3):
            pause()
        dist.all_reduce(torch.ones(1 << 20))

    def fails_with(text: str, event: Callable[[], object]) -> Body:
        def body(rank: int) -> None:
            try:
                dist.barrier()
                if rank == 1:
                    event()
                dist.barrier()
            except RuntimeError as error:
                assert text in str(error), error
                os._exit(0)
            raise AssertionError("the group went on")

        return body

    os.environ.update(THESEUS_TORCH_ADAPTER="python", THESEUS_CMA="0")
    a, b = pair(["10.0.0.1/24"], ["10.0.0.2/24"], {})
    assert run([a, a, b, b], torch_body(pauses, "10.0.0.1")) == []
    run([a, b], torch_body(fails_with("ended abruptly", lambda: os._exit(0)), "10.0.0.1"))
    impatient = torch_body(fails_with("(THESEUS_HEARTBEAT_TIMEOUT)", pause), "10.0.0.1")
    run([a, b], impatient, THESEUS_HEARTBEAT_TIMEOUT="0.2")


def gloo_habits() -> None:
    """Both in one process, which imports torch once."""
    torch_follows_gloo()
    paused_ranks()


if __name__ == "__main__":
    if os.geteuid() != 0:
        kernel.become_root_of_own()
    OUTSIDE = kernel.enter_own_network()
    # The first child is the init of a pid namespace, so that no rank or agent outlives it.
    kernel.children_get_own_pids()
    if child := os.fork():
        os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    LIBC.prctl(1, signal.SIGKILL, 0, 0, 0)  # ends with its parent
    kernel.enter_own_mounts()
    kernel.show_own_proc_and_sys()
    globals()[sys.argv[1]]()
