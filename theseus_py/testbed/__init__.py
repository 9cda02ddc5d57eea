"""A cluster on one machine: hosts as network namespaces, with NIC speeds that can change while jobs run.

    from theseus_py.testbed import Testbed

    with Testbed(hosts=4, nics=4, rate="200mbit") as bed:
        job = bed.launch(["python", "train.py"])      # one rank a host
        bed.cap(1, 2, 0.1)                            # NIC 2 of host 1: a tenth of its speed, both directions
        job.wait()

Every host is a network namespace with interfaces eth0, eth1, ...; all NICs of one number meet at one switch (a bridge),
the rail's top of rack. An unlimited management network, mgmt0, carries start-up and control traffic. A testbed needs
root or unprivileged user namespaces; `missing()` reports what the machine lacks. A daemon process (`daemon.py`) owns
the testbed, and everything disappears when it exits.
"""

from __future__ import annotations

from theseus_py.testbed.bed import Testbed, missing
from theseus_py.testbed.client import HostProcess
from theseus_py.testbed.errors import TestbedError
from theseus_py.testbed.job import Job, JobFailed
from theseus_py.testbed.shape import Shape, Traffic, parse_rate

__all__ = ["HostProcess", "Job", "JobFailed", "Shape", "Testbed", "TestbedError", "Traffic", "missing", "parse_rate"]
