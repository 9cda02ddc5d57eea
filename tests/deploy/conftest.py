from __future__ import annotations

import os

import pytest
from deploy.nodes import Nodes

from theseus_py.testbed import Testbed, missing


@pytest.fixture
def virtual_hosts():
    if os.geteuid() != 0 or missing(priorities=False):
        pytest.skip("the recipes need virtual hosts and several users: install pyroute2 and run as root")


@pytest.fixture
def nodes(virtual_hosts, tmp_path):
    """Two hosts with two NICs of 100 Mbit/s each."""
    with Testbed(hosts=2, nics=2, rate="100mbit") as bed:
        yield Nodes(bed, tmp_path)
