"""Judges one GPU by what NVML says."""

from __future__ import annotations

from typing import NamedTuple

from theseus_py.agent.hardware.judges.symptoms import Hysteresis, Link, Links, Symptoms, percent

__all__ = ["GpuJudge", "GpuState"]

# Bits of nvmlClocksEventReasons. The others are normal: idleness, the power cap, and clocks that someone has set.
_SLOWDOWNS = {0x20 | 0x40: "its temperature", 0x80: "the host's power brake", 0x08: "a hardware slowdown"}
_SLOW_CLOCK = 0.9
# Only those that a program's own bug does not cause.
_XIDS = {
    48: "a double-bit ECC error",
    62: "a halt of its microcontroller",
    64: "a failure to retire bad memory",
    74: "an NVLink error",
    92: "a high rate of single-bit ECC errors",
    94: "a contained memory error",
    95: "an uncontained memory error",
    119: "a timeout of its system processor",
    120: "an error of its system processor",
}
_OFF_THE_BUS = 79


class GpuState(NamedTuple):
    """None: not known, or not read this time."""

    is_lost: bool = False
    error: str = ""  # why the driver cannot query it
    xids: tuple[int, ...] = ()  # since the last reading
    reasons: int = 0  # for its clock
    clock: float | None = None  # as a share of the highest
    lanes: int | None = None  # only while it works, since an idle GPU saves power on its link
    uncorrected: int | None = None  # ECC errors since the driver was loaded
    remapping_is_pending: bool = False
    remapping_has_failed: bool = False


class GpuJudge:
    """ECC errors from before its first reading are not this job's."""

    def __init__(self) -> None:
        self.links = Links()
        self._hysteresis = Hysteresis()
        self._uncorrected: int | None = None
        self._xid: int | None = None  # the first, which the later ones follow from
        self._found: Symptoms = {}

    def take(self, now: float, state: GpuState) -> Symptoms:
        seen = self._judge_memory(state) | self.links.take(Link(lanes=state.lanes or 0))
        if state.lanes is None and "pcie_narrow" in self._found:  # a pause repairs nothing
            seen["pcie_narrow"] = self._found["pcie_narrow"]
        if state.is_lost or _OFF_THE_BUS in state.xids:
            seen["gpu_lost"] = "has fallen off the bus or is otherwise inaccessible"
        elif state.error:
            seen["gpu_unresponsive"] = f"cannot be queried: {state.error}"
        self._xid = self._xid or next((xid for xid in state.xids if xid in _XIDS), None)
        if self._xid:
            seen["gpu_xid"] = f"has reported Xid {self._xid}, {_XIDS[self._xid]}"
        cause = next((text for bits, text in _SLOWDOWNS.items() if state.reasons & bits), "")
        if cause and state.clock is not None and state.clock < _SLOW_CLOCK:
            seen["gpu_throttled"] = f"is throttled to {percent(state.clock)} of its highest clock by {cause}"
        self._found = self._hysteresis.take(now, seen)
        return self._found

    def _judge_memory(self, state: GpuState) -> Symptoms:
        if self._uncorrected is None:
            self._uncorrected = state.uncorrected
        if state.remapping_has_failed:
            return {"gpu_memory": "has failed to remap a bad row of its memory"}
        if (errors := (state.uncorrected or 0) - (self._uncorrected or 0)) > 0:
            return {"gpu_memory": f"has had {errors} uncorrectable ECC error{'s' * (errors > 1)} during the job"}
        if state.remapping_is_pending:
            return {"gpu_remapping": "will remap a bad row of its memory at its next reset"}
        return {}
