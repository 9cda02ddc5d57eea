"""Bugs that the project once had, each as one edit of today's source, with tests of the default CI that find it."""

from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]


class Bug(NamedTuple):
    name: str
    file: str
    right: str
    wrong: str
    test_file: str  # below tests/
    test: str = ""  # as pytest's -k takes it; empty: the whole file

    def put_into(self, text):
        """Raises ValueError if the source has changed so that the bug no longer fits."""
        if text.count(self.right) != 1:
            raise ValueError(f"{self.file} must hold '{self.right}' once: adapt the bug in {__file__}")
        return text.replace(self.right, self.wrong)


BUGS = (
    Bug(
        "the console escapes the spaces and joiners of other scripts",
        "theseus_common/console.py",
        "_UNPRINTABLE.sub(lambda found: ascii(found[0])[1:-1], text)",
        '"".join(each if each in "\\t\\n" else printable(each) for each in text)',
        "unit/test_user_files.py",
        "test_the_console_keeps_the_spaces_and_joiners_of_other_scripts",
    ),
    Bug(
        "the layers of a checkpoint's transfer count as steps",
        "theseus_py/agent/recording/steps.py",
        "find_steps(self._after_checkpoint(is_over))",
        "find_steps(self._calls)",
        "unit/python/test_recording.py",
        "test_the_layers_of_a_checkpoint_are_no_steps",
    ),
    Bug(
        "a job on one host loses its Raft group when it reconfigures",
        "theseus_py/agent/raft/members.py",
        "if self.succeeded and len(self.rows) > 1:",
        "if self.succeeded:",
        "unit/python/test_agent_succession.py",
    ),
    Bug(
        "an event about paths ends a NIC's fault in the report",
        "theseus_py/report/faults.py",
        ' or event.what == "restored" else None',
        " else None",
        "unit/report/test_saving.py",
    ),
    Bug(
        "a rank whose transfers hide its last collective is blamed",
        "theseus_py/diagnosis/waits.py",
        " if _last_request(member) or not member.calls_from",
        "",
        "unit/python/test_diagnosis.py",
        "test_a_rank_of_the_real_nccl_whose_transfers_hide_its_last_collective_is_not_blamed",
    ),
    Bug(
        "the NICs' speed is learned from one slow ring of two",
        "theseus_py/healing/capacity.py",
        "len(telling) <= self._used()",
        "len(telling) < self._used()",
        "unit/python/test_healing_capacity.py",
        "test_a_ring_that_is_slow_from_the_start_does_not_become_the_norm",
    ),
    Bug(
        "a store's failure to delete a key is hidden",
        "theseus_py/torch/rendezvous.py",
        "not _NO_SUCH_METHOD.search(str(error))",
        "False",
        "torch/test_rendezvous.py",
    ),
    Bug(
        "signal handlers run while a group is joined",
        "theseus_py/torch/rendezvous.py",
        "@deferring_signals\n",
        "",
        "torch/test_signals.py",
        "test_a_handler_runs_after_a_join",
    ),
    Bug(
        "theseus run overrides a settings file's agent",
        "theseus_py/cli/run.py",
        '"THESEUS_DEFAULT_AGENT"',
        '"THESEUS_AGENT"',
        "unit/cli/test_commands.py",
        "test_run_keeps_other_preloads_and_the_job",
    ),
    Bug(
        "a restored NIC of the testbed stays dead",
        "theseus_py/testbed/network.py",
        "link.sendto(_WAKE_FRAME, (interface, 0))",
        "pass",
        "cluster/test_network.py",
        "test_a_restored_nic_sends_what_it_holds_without_new_traffic",
    ),
    Bug(
        "the bound of weighted jobs is compared with their plain rates",
        "leveller/sim/optimum.py",
        "rates[job.id] / job.weight for",
        "rates[job.id] for",
        "sim/test_leveller_clusters.py",
        "test_the_bound_of_weighted_jobs_is_on_r_over_weight",
    ),
    Bug(
        "a log pattern that finds no number raises",
        "leveller/tracker/formats.py",
        " if digits.isdecimal() and len(digits) <= _MAX_DIGITS else None",
        " if digits else None",
        "unit/leveller/test_tracker.py",
        "test_a_pattern_that_finds_no_number_finds_nothing",
    ),
    Bug(
        "a C++ test program may crash after its last test",
        "tests/googletest.py",
        "if code != 0 and all(",
        "if False and all(",
        "unit/test_googletest.py",
    ),
    Bug(
        "RDMA ports that are neither InfiniBand nor RoCE are used",
        "csrc/drivers/verbs/port.cc",
        "context_->device->transport_type != abi::kTransportIb",
        "false",
        "verbs/port_test.cc",
        "OnlyInfinibandAndRoceAreUsable",
    ),
    Bug(
        "an accepted connection uses only a part of its receive buffer",
        "csrc/bootstrap/socket.cc",
        "set_option(fd(), IPPROTO_TCP, TCP_WINDOW_CLAMP, 2 * buffer_bytes);",
        "",
        "unit/bootstrap/socket_test.cc",
        "AnAcceptedOneMayOfferItsWholeBufferAsItsWindow",
    ),
    Bug(
        "a queue pair loses its class's ECN bits when it reconnects",
        "csrc/leveller_shim/queue_pair.cc",
        "(wanted_->traffic_class | ecn)",
        "((wanted_->traffic_class & ~kEcnBits) | ecn)",
        "unit/leveller_shim/change_test.cc",
        "TheEcnBitsOfTheSitesClassOutlastANewConnection",
    ),
    Bug(
        "the plugin weighs a slow NIC against a lowered rate",
        "csrc/net_plugin/shares.cc",
        "usage.lowest_rate() / std::max(rate, good_rate_)",
        "usage.lowest_rate() / rate",
        "unit/net_plugin/shares_test.cc",
    ),
    Bug(
        "an AllReduce is not healed where only detours pay",
        "csrc/compiler/algorithms/multilevel/rail_rings.cc",
        " && is_worthwhile(*fewer)",
        "",
        "unit/compiler/sliced_test.cc",
        "AnAllReduceIsHealedWheneverDetoursPay",
    ),
    Bug(
        "a kernel reads past the mapping of a registered buffer",
        "csrc/engines/cuda/cuda_engine.cc",
        "shape.longer != 0 && ends_page",
        "false",
        "emu/registered_test.cc",
        "UnevenChunksMayEndWithTheMapping",
    ),
    Bug(
        "a rank that one shrink excluded cannot join the next",
        "csrc/runtime/lifecycle.cc",
        "next_shrink(survivors)",
        "next_shrink({})",
        "process/test_semantics.py",
        "test_a_rank_that_one_shrink_excluded_takes_part_in_the_next",
    ),
    Bug(
        "NCCL's PAT returns the sum for an average",
        "csrc/drivers/nccl/pat_guard.cc",
        "guard == PatGuard::None || call.collective",
        "true || call.collective",
        "real_nccl/test_pat_guard.py",
        "test_scaled_calls_are_right",
    ),
    Bug(
        "NCCL chooses PAT for an average at its default protocols",
        "csrc/drivers/nccl/pat_guard.cc",
        'config.selection = "^PAT";',
        "config.selection = nullptr;",
        "real_nccl/test_pat_guard.py",
        "test_eight_hosts",
    ),
    Bug(
        "an old NCCL leaves out the last elements of a one-rank average",
        "csrc/drivers/nccl/one_rank_guard.cc",
        "if (!drops_elements(",
        "if (true || !drops_elements(",
        "real_nccl/test_one_rank_guard.py",
        "test_theseus_has_all_written",
    ),
    Bug(
        "what a reset connection had taken is not resent",
        "csrc/transport/multirail/send_window.cc",
        "  next_ = acked_;\n",
        "",
        "unit/transport/simulation_test.cc",
    ),
    Bug(
        "a call waits to resend what the receiver has already",
        "csrc/transport/multirail/multirail.cc",
        "|| port.window().has_borrowed())",
        "|| true)",
        "unit/transport/multirail_test.cc",
        "NoCallWaitsToResendWhatTheReceiverHasAlready",
    ),
    Bug(
        "a connection whose data vanishes is never replaced",
        "csrc/transport/multirail/sender.cc",
        "context_.reconnects ? silence_limit() :",
        "context_.reconnects ? 1e9 :",
        "unit/transport/simulation_test.cc",
    ),
    Bug(
        "failover tries only the next rail",
        "csrc/transport/multirail/failover.cc",
        "if (stuck) open_spare(",
        "if (false) open_spare(",
        "unit/transport/simulation_test.cc",
    ),
    Bug(
        "a path does not take back what it left to a rail that has failed since",
        "csrc/transport/multirail/failover.cc",
        "port.unsettled() && take_back_one(",
        "false && take_back_one(",
        "unit/transport/simulation_test.cc",
    ),
    Bug(
        "avoided paths wait for each other's spare connections",
        "csrc/transport/multirail/failover.cc",
        "return path.spare->in_flight_bytes() > 0 && path.meter",
        "return path.meter",
        "unit/transport/simulation_test.cc",
        "AvoidedPathsDoNotWaitForEachOthersSpares",
    ),
    Bug(
        "what a slow path has skipped waits for an idle rail",
        "csrc/transport/multirail/failover.cc",
        " && port.next_to_resend(Resend::Skipped) != sequence",
        "",
        "unit/transport/multirail_test.cc",
        "WhatASlowPathHasSkippedTakesAnyRail",
    ),
    Bug(
        "a path's trial is charged for other paths' messages",
        "csrc/transport/multirail/failover.cc",
        "trial.delivered_at_ns - trial.at_ns",
        "now - trial.at_ns",
        "unit/transport/simulation_test.cc",
        "ATrialIsNotChargedForOtherPathsMessages",
    ),
    Bug(
        "a change of urgency ends failover between calls",
        "csrc/transport/multirail/multirail.cc",
        "if (was_lent)",
        "if (false && was_lent)",
        "unit/transport/preemption_test.cc",
        "IsStillWatchedAfterAChangeOfUrgency",
    ),
)
