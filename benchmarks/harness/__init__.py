"""What the benchmarks share: flags, tables, reports, the machine's placement, servers, the verdict."""

from benchmarks.harness.machine import Probe, describe, in_words, placement
from benchmarks.harness.report import (
    Result,
    finish,
    format_size,
    format_time,
    missed,
    parser,
    quartiles,
    table,
    write_json,
)
from theseus_common.units import parse_size

__all__ = [
    "Probe",
    "Result",
    "describe",
    "finish",
    "format_size",
    "format_time",
    "in_words",
    "missed",
    "parse_size",
    "parser",
    "placement",
    "quartiles",
    "table",
    "write_json",
]
