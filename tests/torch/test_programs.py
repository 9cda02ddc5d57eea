"""Whole programs: how groups start, how processes end, and what merely installing Theseus does to other jobs."""

import os
import signal
import subprocess
import sys

import pytest
from fork_server import TORCH, Fork

PRELUDE = """
import os, signal, sys, threading, time
from datetime import timedelta
import torch, torch.distributed as dist
rank, size, folder = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
store = dist.FileStore(folder + "/store", -1)
def join(backend="theseus", seconds=60):
    dist.init_process_group(backend, store=store, rank=rank, world_size=size, timeout=timedelta(seconds=seconds))
def failure_of(call):
    try:
        call()
    except RuntimeError as error:
        return str(error)
"""


@pytest.fixture
def run_ranks(tmp_path):
    """Runs a program on some of `size` ranks; returns (status, output, errors) of each. `fresh`: not forked."""

    def start(program, rank, size, fresh, settings):
        arguments = ["-c", PRELUDE + program, str(rank), str(size), str(tmp_path)]
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", **settings}
        with open(tmp_path / f"out{rank}", "w") as out, open(tmp_path / f"err{rank}", "w") as err:
            if fresh:
                return subprocess.Popen(
                    [sys.executable, *arguments], env=environment, cwd=tmp_path, stdout=out, stderr=err
                )
            return Fork(TORCH, rank, arguments, environment, (0, out.fileno(), err.fileno()), tmp_path)

    def run(program, size, ranks=None, fresh=False, **settings):
        processes = {rank: start(program, rank, size, fresh, settings) for rank in ranks or range(size)}
        try:
            return [
                (each.wait(120), (tmp_path / f"out{rank}").read_text().strip(), (tmp_path / f"err{rank}").read_text())
                for rank, each in processes.items()
            ]
        finally:
            for process in processes.values():
                process.kill()

    return run


def test_a_gloo_job_is_untouched(run_ranks):
    program = """
join("cpu:gloo")
makers = {plugin.creator_fn.__module__ for plugin in dist.Backend._plugins.values()}  # torch 2.16 lists its own there
foreign = [module for module in makers if not module.startswith("torch.")]
print(dist.group.WORLD.name(), foreign, "theseus_py._core" in sys.modules)
"""
    assert run_ranks(program, 1, fresh=True) == [(0, "gloo [] False", "")]


@pytest.mark.parametrize("debug", ["OFF", "DETAIL"])
@pytest.mark.exhaustive
def test_a_replaced_gloo_keeps_its_name_and_is_announced_once(run_ranks, debug):
    program = """
join(None)
for group in (dist.group.WORLD, dist.new_group(backend="gloo"), dist.new_group(backend="cpu:gloo")):
    dist.monitored_barrier(group)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2), process_group=group)
    model(torch.ones(2)).sum().backward()
    print(group.name(), group._get_backend(torch.device("cpu")).name(), end=" ")
print(dist.get_backend(group))
"""
    results = run_ranks(program, 2, fresh=True, THESEUS_REPLACE_GLOO="1", TORCH_DISTRIBUTED_DEBUG=debug)
    assert [out for _, out, _ in results] == ["gloo theseus " * 3 + "cpu:gloo"] * 2, results
    assert [err.count("theseus: ") for _, _, err in results] == [1, 0]


@pytest.mark.slow
def test_ranks_with_different_adapters_say_so_and_a_restart_in_the_same_store_works(run_ranks):
    program = """
os.environ["THESEUS_TORCH_ADAPTER"] = os.environ["ADAPTERS"].split()[rank]
time.sleep(rank == 0)  # rank 1 looks into the store first
try:
    # The group must live on: gloo fails a rank that is still connecting when its peer's group closes.
    group = dist.ProcessGroupGloo(store, rank, size, timedelta(seconds=float(os.environ["LIMIT"])))
    print(group.name())
except RuntimeError as error:
    print(error)
"""
    mixed = run_ranks(program, 2, THESEUS_REPLACE_GLOO="1", ADAPTERS="compiled python", LIMIT="3")
    assert "give all ranks the compiled torch backend" in mixed[1][1], mixed
    program += "store.set(str(rank), 'done'); store.wait(['0', '1'])"
    alike = run_ranks(program, 2, THESEUS_REPLACE_GLOO="1", ADAPTERS="python python", LIMIT="60")
    assert [out for _, out, _ in alike] == ["gloo"] * 2, alike


def test_a_rank_names_the_flag_if_rank_0_does_not_come(run_ranks):
    program = """
print(failure_of(lambda: dist.ProcessGroupGloo(store, rank, size, timedelta(seconds=1))))
"""
    [(_, out, _)] = run_ranks(program, 2, [1], THESEUS_REPLACE_GLOO="1")
    assert "within 1 s (all ranks need THESEUS_REPLACE_GLOO=1)" in out


CLOSED, TIMED_OUT = "Connection closed by peer", "Timed out waiting"


@pytest.mark.parametrize(
    ("peer", "call", "phrase"),
    [
        ("os._exit(0)", "dist.broadcast(data, 1)", CLOSED),
        ("os._exit(0)", "dist.monitored_barrier()", CLOSED),
        ("dist.destroy_process_group()", "dist.recv(data, 1)", CLOSED),
        ("pass", "dist.all_reduce(data, async_op=True).wait(soon)", "Operation timed out"),
        ("pass", "dist.group.WORLD.allreduce([data], dist.ReduceOp.SUM, soon).wait()", TIMED_OUT),
        ("pass", "dist.monitored_barrier(timeout=soon)", "failed to pass monitoredBarrier"),
    ],
)
def test_errors_have_the_phrases_of_gloo(run_ranks, peer, call, phrase):
    program = f"""
join("gloo")
data, soon = torch.ones(1), timedelta(seconds=0.2)
if rank == 1:
    store.wait(["joined"])
    {peer}
    store.wait(["failed"])
else:
    store.set("joined", "")
    print(failure_of(lambda: {call}), flush=True)
    store.set("failed", "")
os._exit(0)
"""
    (_, out, errors), _ = run_ranks(program, 2, THESEUS_REPLACE_GLOO="1")
    assert phrase in out and (CLOSED in out) == (phrase == CLOSED), out + errors


def test_a_frozen_rank_is_a_timeout_and_no_closed_connection(run_ranks):
    program = """
join()
if rank == 1:
    store.set("pid", str(os.getpid()))
    store.wait(["joined"])
    os.kill(os.getpid(), signal.SIGSTOP)
store.set("joined", "")
print(failure_of(dist.barrier))
os.kill(int(store.get("pid")), signal.SIGKILL)
"""
    (_, out, _), _ = run_ranks(program, 2, THESEUS_HEARTBEAT_TIMEOUT="2")
    assert "no sign of life" in out and TIMED_OUT in out and CLOSED not in out, out


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("replaces", "01")
def test_a_join_times_out_as_on_gloo(run_ranks, rank, replaces):
    program = """
try:
    dist.ProcessGroupGloo(dist.TCPStore("127.0.0.1", 0, is_master=True), rank, size, timedelta(seconds=0.3))
except dist.DistStoreError as error:
    print(error)
"""
    [(_, out, errors)] = run_ranks(program, 2, [rank], THESEUS_REPLACE_GLOO=replaces)
    assert "wait timeout after 300ms" in out and ("THESEUS_REPLACE_GLOO" in out) == (replaces == "1"), out + errors


@pytest.mark.slow
def test_a_join_names_who_is_missing_and_leaves_nothing_stale(run_ranks):
    """One store serves all attempts, as it does when torchrun restarts a job."""
    alone = "print(failure_of(lambda: join(seconds=0.5)))"
    assert "rank 0 did not come within 0.5 s" in run_ranks(alone, 2, [1])[0][1]
    assert "rank 1" in run_ranks(alone, 2, [0])[0][1]
    program = """
for attempt in range(3):
    if rank == 0:  # the later one, so that rank 1 meets whatever the store still holds
        store.wait([f"asking {attempt}"])
    else:
        store.set(f"asking {attempt}", "")
    join()
    tensor = torch.ones(1)
    dist.all_reduce(tensor)
    print(tensor.item(), end=" ")
    dist.destroy_process_group()
"""
    assert [out for _, out, _ in run_ranks(program, 2)] == ["2.0 2.0 2.0"] * 2


def test_a_new_rank_0_takes_the_waiting_ranks_from_the_old_one(run_ranks):
    """The fourth process is the old rank 0, and has answered rank 1."""
    program = """
def await_count(name, count):
    while not any(key.endswith(name) and int(store.get(key)) >= count for key in store.list_keys()):
        time.sleep(0.01)
is_old, rank, size = rank == 3, rank % 3, 3
if is_old:
    print(failure_of(join))
    sys.exit()
if rank != 1:
    await_count("theseus/answered", 1)
if rank == 2:
    await_count("theseus/seat/0", 2)
join()
tensor = torch.ones(1)
dist.all_reduce(tensor)
print(tensor.item())
"""
    *members, old = (out + errors for _, out, errors in run_ranks(program, 4, NCCL_DEBUG=""))
    assert members == ["3.0"] * 3 and "its newer process has taken this one's place" in old


def test_an_interface_that_only_nccl_is_to_use_does_not_fail_a_replaced_group(run_ranks):
    program = """
del os.environ["GLOO_SOCKET_IFNAME"]
join("gloo")
dist.barrier()
print("theseus_py._core" in sys.modules)
"""
    ranks = run_ranks(program, 2, THESEUS_REPLACE_GLOO="1", NCCL_SOCKET_IFNAME="=missing0")
    assert [out for _, out, _ in ranks] == ["True"] * 2, ranks


def test_the_last_calls_of_a_program_arrive_and_its_exit_handlers_work(run_ranks):
    program = """
import atexit
atexit.register(lambda: dist.barrier())
join()
tensor, large = torch.ones(1), torch.full((1 << 20,), 1.0 + rank)
if rank == 0:
    dist.all_reduce(tensor, async_op=True).get_future().then(lambda done: print(done.value()[0].item()))
    dist.isend(large, 1)
    dist.irecv(torch.zeros(1), 1)
    store.set("leaving", "")
else:
    store.wait(["leaving"])
    dist.all_reduce(tensor)
    dist.recv(large, 0)
    print(tensor.item(), large[-1].item())
"""
    assert run_ranks(program, 2) == [(0, "2.0", ""), (0, "2.0 1.0", "")]


@pytest.mark.slow
def test_a_send_that_is_given_up_is_reported_once_without_debug_output(run_ranks):
    program = """
join()
if rank == 0:
    dist.isend(torch.ones(1 << 22), 1)
    dist.destroy_process_group()
    store.set("given up", "")
else:
    store.wait(["given up"])
"""
    sender, _ = run_ranks(program, 2, THESEUS_HEARTBEAT_TIMEOUT="2", NCCL_DEBUG="")
    assert sender[0] == 0
    assert sender[2].count("theseus: warning: a process group ends with a send") == 1


@pytest.mark.slow
def test_an_uncaught_exception_does_not_wait_for_calls_under_way(run_ranks):
    program = """
join(seconds=3600)
if rank == 0:
    dist.all_reduce(torch.ones(1), async_op=True)
    raise KeyError("the program's own")
print(failure_of(lambda: dist.recv(torch.zeros(1), 0)))
"""
    first, second = run_ranks(program, 2)
    assert first[0] == 1
    assert "rank 0" in second[1] and "uncaught exception" in second[1]


@pytest.mark.slow
def test_the_others_go_on_sending_when_ranks_have_left(run_ranks):
    program = """
join(seconds=3600)
if rank == 0:
    dist.send(torch.ones(1), 1)
    os.kill(os.getpid(), signal.SIGKILL)
gone, got = failure_of(lambda: dist.recv(torch.zeros(1), 0, tag=9)), torch.zeros(1)
if rank == 2:
    dist.send(torch.full((1,), 5.0), 1)
else:
    received = sorted((dist.recv(got), got.item()) for _ in range(2))
    print("rank 0" in gone, received, bool(failure_of(lambda: dist.recv(got))))
"""
    results = run_ranks(program, 3)
    assert [status for status, _, _ in results] == [-signal.SIGKILL, 0, 0]
    assert results[1][1] == "True [(0, 1.0), (2, 5.0)] True"


def test_ctrl_c_interrupts_every_wait_and_other_handlers_may_use_the_group(run_ranks):
    program = """
join(seconds=3600)
def signal_soon(number):
    threading.Timer(0.2, os.kill, (os.getpid(), number)).start()
groups = [dist.new_group() for _ in range(5)]
if rank == 1:
    store.wait(["signalled"])
    time.sleep(0.4)
    dist.barrier(), dist.barrier()
    store.wait(["done"])
    os._exit(0)
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job inherits SIG_IGN
handled = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: (dist.barrier(), handled.set()))
signal_soon(signal.SIGTERM)
store.set("signalled", "")
dist.barrier()
handled.wait()
waits = dist.barrier, lambda group: dist.recv(torch.zeros(1), 1, group), dist.monitored_barrier
waits += lambda group: dist.barrier(group, async_op=True).wait(), lambda _: dist.new_group()
for call, group in zip(waits, groups):
    try:
        signal_soon(signal.SIGINT)
        call(group)
    except KeyboardInterrupt:
        print("interrupted", end=" ")
store.set("done", "")
"""
    assert run_ranks(program, 2)[0][:2] == (0, " ".join(["interrupted"] * 5))


@pytest.mark.slow
def test_ranks_may_be_threads_of_one_process(run_ranks):
    program = """
from concurrent.futures import ThreadPoolExecutor
from theseus_py.torch.backend import ProcessGroupTheseus
shared = dist.HashStore()
def one(rank):
    tensor = torch.ones(1)
    ProcessGroupTheseus(shared, rank, 3, 60).allreduce(tensor).wait()
    return tensor.item()
print(list(ThreadPoolExecutor(3).map(one, range(3))))
"""
    assert run_ranks(program, 1)[0][:2] == (0, "[3.0, 3.0, 3.0]")
