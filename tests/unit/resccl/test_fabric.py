"""Fabrics from every source: the right links and speeds, near NICs, and a line number for what cannot be read."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

pytest.importorskip("resccl._core", reason="the native library is not built: run make build")

from resccl import Topology
from resccl.fabric import Fabric, for_job, load
from resccl.formats import FormatError
from theseus_py.cli.topo import near_nics_setting

FILES = Path(__file__).with_name("topologies")
XML, SMI, TOML = ((FILES / name).read_text() for name in ("dump.xml", "smi.txt", "cluster_v1.toml"))
GEN3, GEN4 = 8e9 * 2 * 128 / 130, 16e9 * 2 * 128 / 130


@pytest.fixture
def read(tmp_path: Path):
    def read_text(text: str) -> Fabric:
        (tmp_path / "file").write_text(text)
        return load(tmp_path / "file")

    return read_text


def stops(fabric: Fabric, src: int, dst: int, rail: int = 0) -> list[str]:
    return [fabric.name_of(fabric.wires[wire].dst) for wire in fabric.route(src, dst, rail).wires]


def near(fabric: Fabric) -> list[list[str]]:
    return [fabric.near_nics(rank) for rank in range(fabric.ranks)]


def matrix(*rows: str) -> str:
    names = [f"GPU{number}" for number in range(len(rows))]
    return "\n".join(
        [" ".join([*names, "CPU Affinity"]), *(f"{n} {row} 0-7" for n, row in zip(names, rows, strict=True))]
    )


def test_a_dump_gives_links_speeds_and_near_nics() -> None:
    fabric = load(FILES / "dump.xml")
    host = fabric.hosts[0]
    assert [host.nodes[node].bus[5:7] for node in host.ranks] == ["12", "11", "81", "82"]
    assert (stops(fabric, 0, 1), fabric.route(0, 1).speed) == (["NVSwitch", "GPU 1"], 300e9)
    assert (stops(fabric, 3, 2), fabric.route(3, 2).speed) == (["GPU 2"], 100e9)
    assert stops(fabric, 0, 2) == ["PCIe 0000:10:00.0", "CPU 0", "CPU 1", "PCIe 0000:80:00.0", "GPU 2"]
    assert (fabric.route(0, 2).speed, fabric.route(1, 2).speed) == pytest.approx((GEN3, GEN4))
    assert near(fabric) == [["mlx5_0"], ["mlx5_1"], ["mlx5_2"], ["mlx5_2"]]
    assert [nic.speed for nic in host.nics] == [12.5e9, 12.5e9, 125e6, 25e9]
    assert [host.nodes[link.b].bus for link in host.links if link.kind == "pcie" and link.assumed] == [
        "",
        "0000:80:00.0",
    ]
    assert ["<c2c>" in host.notes[0], "no other listed GPU" in host.notes[1]] == [True, True]


@pytest.mark.parametrize(("device", "speed"), [("0x20b0", 300e9), ("0x2237", GEN3)])
def test_hints_go_by_class_and_device_id(read, device: str, speed: float) -> None:
    slot = '<pci busid="0000:{:02x}:00.0" class="{}" device="{}" link_speed="8 GT/s" link_width="16"/>'
    devices = [slot.format(bus, "0x030200", device) for bus in range(8)]
    devices += [slot.format(8, "0x020000", "0x1"), slot.format(9, "0x010802", "0x1")]
    fabric = read(f'<system version="1"><cpu numaid="0">{"".join(devices)}</cpu></system>')
    assert (fabric.ranks, fabric.near_nics(7)) == (8, ["0000:08:00.0"])
    assert fabric.route(0, 7).speed == pytest.approx(speed)
    assert "no NVLinks are listed" in fabric.hosts[0].notes[0]


def test_xgmi_counts_lanes_at_the_speed_of_the_architecture(read) -> None:
    gpu = (
        '<pci busid="0000:0{0}:00.0"><gpu rank="{0}" gcn="gfx942"><xgmi target="0000:0{1}:00.0" count="2"/></gpu></pci>'
    )
    assert (
        read(f'<system version="2"><cpu>{gpu.format(0, 1)}{gpu.format(1, 0)}</cpu></system>').route(1, 0).speed == 128e9
    )


def test_a_pasted_matrix() -> None:
    fabric = load(FILES / "smi.txt")
    assert (stops(fabric, 0, 3), fabric.route(0, 3).speed) == (["NVSwitch", "GPU 3"], 300e9)
    assert near(fabric) == [["mlx5_0"], ["mlx5_1"], ["mlx5_bond_0"], ["mlx5_bond_0"]]
    two = fabric.repeated(2)
    assert ["CPU" in " ".join(stops(two, rank, 4)) for rank in range(4)] == [False, False, True, False]


@pytest.mark.parametrize(
    "pasted",
    [
        SMI.expandtabs(),
        re.sub(r"[\t ]+", " ", SMI),
        SMI.replace("\tGPU0", "\t\x1b[4mGPU0").replace("NUMA ID", "NUMA ID\x1b[0m"),
        SMI.replace("\tGPU0", "\t\ufffd[4mGPU0").replace("NUMA ID", "NUMA ID\ufffd[0m"),
        SMI.replace("\t", "\u00a0 "),
        SMI.replace("\t", " | ").replace("\nGPU0", "\n|---|---|\nGPU0"),
        "```\n" + SMI.replace("\n", "\n> ") + "```",
        SMI.replace("SYS\tNODE", "SYSNODE"),
        re.sub(r"\t\d+-\d+\t.*", "", SMI),
        SMI.replace("NIC0", "mlx5_0").replace("NIC1", "mlx5_1").replace("NIC2", "mlx5_bond_0").replace("SYS", "SOC"),
    ],
    ids=[
        "spaces",
        "one space",
        "colour",
        "lost escape",
        "no-break",
        "markdown",
        "quoted",
        "glued",
        "no affinity",
        "old driver",
    ],
)
def test_how_it_was_pasted_changes_nothing(read, pasted: str) -> None:
    assert read(pasted) == load(FILES / "smi.txt")


def test_nvlinks_that_a_gpu_can_have_are_direct(read) -> None:
    mesh = read(matrix("X NV4 NV4 NV4", "NV4 X NV4 NV4", "NV4 NV4 X NV4", "NV4 NV4 NV4 X"))
    assert (stops(mesh, 0, 3), mesh.route(0, 3).speed) == (["GPU 3"], 100e9)
    bridged = read(matrix("X NV4 SYS", "NV4 X SYS", "SYS SYS X"))
    assert (stops(bridged, 0, 1), stops(bridged, 1, 2)) == (["GPU 1"], ["CPU 0", "CPU 1", "GPU 2"])
    assert read(matrix("X")).repeated(2).hosts[0].nics[0].assumed


def test_a_cluster_file_of_version_1_keeps_every_key() -> None:
    fabric = load(FILES / "cluster_v1.toml")
    assert fabric.topology == Topology((0, 1, 2, 0, 1, 2, 2, 2), 1)
    assert [fabric.route(*pair).speed for pair in ((0, 3), (2, 5), (2, 7), (1, 2), (0, 1))] == [
        5e9,
        200e9,
        100e9,
        25e6,
        12.5e6,
    ]
    assert stops(fabric, 3, 7)[1:6] == ["host 0 NIC 1", "leaf 0", "spines", "leaf 1", "host 2 NIC 1"]
    assert fabric.route(3, 7).latency == pytest.approx(80e-6, rel=0.03)
    assert {link.speed for link in fabric.hosts[2].links if link.kind == "pcie"} == {16e9}
    assert not any(each.assumed for each in (*fabric.hosts[2].links, *fabric.hosts[2].nics))


def test_a_cluster_file_can_name_and_correct_a_host(read, tmp_path: Path) -> None:
    (tmp_path / "host.txt").write_text(SMI)
    fabric = read(
        'version = 1\n[[hosts]]\ncount = 4\nfile = "host.txt"\nranks = 2\nnvswitch = "900GB"\nnic_speed = "1GBps"'
    )
    assert (fabric.ranks, fabric.route(0, 1).speed, fabric.route(0, 7).speed) == (8, 900e9, 1e9)


@pytest.mark.parametrize(
    ("text", "old", "new", "line", "said"),
    [
        (XML, 'count="12"', 'count="many"', 13, "not a number"),
        (XML, 'count="12"', "", 13, "needs a count"),
        (XML, 'version="1"', 'version="3"', 2, "version 3"),
        (XML, 'busid="0000:13:00.0"', 'busid="0000:12:00.0"', 16, "already in line 11"),
        (XML, 'busid="0000:13:00.0"', "", 16, "needs a busid"),
        (XML, '<cpu numaid="1">', '<cpu numaid="1"><gpu/>', 27, "cannot be inside <cpu>"),
        (XML, "</system>", "", 49, "no XML"),
        (XML, "system", "algo", 2, "begins with <system>"),
        (SMI, "GPU1\tNV12\t X ", "GPU1\t X ", 4, "6 cells"),
        (SMI, "GPU2\tNV12\tNV12", "GPU2\tNV12\tNV2", 5, "line 4 has NV12"),
        (SMI, "PXB\tPIX\tSYS\t0", "PXB\tPCI\tSYS\t0", 4, "'PCI' is none"),
        (SMI, "\nGPU3\tNV12", "\n...\tNV12", 6, "GPU3 is missing"),
        (SMI, "\nLegend:", "\nGPU0 GPU1", 11, "second matrix"),
        (SMI, "\tGPU0\tGPU1", "", 1, "neither"),
        (TOML, "version = 1", "version = 2\nnew = 1", 1, "version 2"),
        (TOML, "version = 1", "", 1, "needs `version = 1`"),
        (TOML, "[0, 1, 2, 0,", "[0, 1, 2, 1,", 2, "host 0 has 2 ranks"),
        (TOML, '"100Gbit"', '"100"', 18, "no speed"),
        (TOML, '"100Gbit"', "100", 18, "a speed is a string"),
        (TOML, "pcie", "pci", 16, "no key `pci`"),
        (TOML, "count = 2", "count = 20000", 5, "at most 32768 ranks"),
        (TOML, "[[0, 1,", "[[0, 4,", 15, "GPUs 0 to 3"),
        (TOML, "[0, 1, 1]", "[0, 1]", 25, "3 hosts"),
        (TOML, "leaves = 2", "leaves = 0", 21, ">= 1"),
        (TOML, "gpus = 4", "gpus = 4 4", 13, "not valid TOML"),
        ('version = 1\n[[hosts]]\nfile = "x"', "x", "absent", 3, "No such file"),
        ('version = 1\n[[hosts]]\nfile = "x"', "x", "file", 3, "is a cluster file"),
    ],
    ids=lambda value: value if isinstance(value, str) and len(value) < 30 else "",
)
def test_a_refusal_names_the_line(read, text: str, old: str, new: str, line: int, said: str) -> None:
    assert old in text
    with pytest.raises(FormatError, match=rf"file.*line {line}\b") as refusal:
        read(text.replace(old, new))
    assert said in str(refusal.value)


def test_a_job_without_a_file_has_assumed_speeds() -> None:
    fabric = for_job(Topology((7, 3, 7), rails=2))
    assert fabric.topology == Topology((0, 1, 0), 2)
    assert [stops(fabric, 0, 1, rail)[1] for rail in (0, 1, 2)] == ["host 0 NIC 0", "host 0 NIC 1", "host 0 NIC 0"]
    assert all(nic.assumed for nic in fabric.hosts[1].nics)


def test_one_described_host_stands_for_all_of_a_job() -> None:
    described = load(FILES / "smi.txt")
    own, shared = (for_job(Topology((0, 1, 0, 1, 0), rails), described) for rails in (1, 3))
    assert "host 0 mlx5_1" in stops(own, 2, 1) and "host 0 mlx5_0" in stops(shared, 2, 1)
    with pytest.raises(ValueError, match="2 rails, but the topology has 3 NICs"):
        for_job(Topology.uniform(2, 4, 2), described)
    with pytest.raises(ValueError, match="4 GPUs cannot have 5 ranks"):
        for_job(Topology.uniform(1, 5), described)


def test_a_cluster_file_must_agree_with_the_job(read) -> None:
    placed = load(FILES / "cluster_v1.toml")
    assert for_job(Topology((5, 4, 3, 5, 4, 3, 3, 3)), placed).host_of_rank == placed.host_of_rank
    open_placement = read(TOML.replace("host_of_rank", "#"))
    assert for_job(Topology((0, 1, 1, 0, 2, 2, 2, 2)), open_placement).ranks_of_host[0] == (0, 3)
    for job, described, said in (
        (Topology.uniform(2, 4), placed, "8 ranks on 2 hosts"),
        (Topology((0, 0, 1, 1, 2, 2, 2, 2)), placed, r"\[0, 1\] in the job, and \[0, 3\]"),
        (Topology((0, 1, 1, 1, 2, 2, 2, 2)), open_placement, "host 0 has 1 ranks in the job"),
        (Topology(placed.host_of_rank, 2), placed, "2 rails"),
    ):
        with pytest.raises(ValueError, match=said):
            for_job(job, described)


class Sysfs:
    """A made-up /sys with two NUMA nodes."""

    def __init__(self, root: Path) -> None:
        self.root = root
        for node in (0, 1):
            self.write(f"devices/system/node/node{node}", cpulist=f"{node}")
        self.write("class/net/lo", operstate="unknown")

    def write(self, folder: str | Path, **files: str) -> Path:
        (path := self.root / folder).mkdir(parents=True, exist_ok=True)
        for name, text in files.items():
            (path / name).write_text(text + "\n")
        return path

    def device(self, buses: str, numa: int, kind: str, vendor: str = "0x15b3", device: str = "0x1") -> Path:
        path = self.write("devices/pci0000:00")
        for bus in buses.split():
            path = self.write(path / f"0000:{bus}:00.0", max_link_speed="16.0 GT/s PCIe", max_link_width="16")
        self.write(path, **{"class": kind}, vendor=vendor, device=device, numa_node=str(numa))
        (self.write("bus/pci/devices") / path.name).symlink_to(path)
        return path

    def nic(self, name: str, buses: str, numa: int, speed: str = "100000", state: str = "up", rdma: str = "") -> None:
        device = self.device(buses, numa, "0x020000")
        self.write(device / "net" / name)
        (self.write(f"class/net/{name}", operstate=state, speed=speed) / "device").symlink_to(device)
        if rdma:
            (self.write(f"class/infiniband/{rdma}") / "device").symlink_to(device)


@pytest.fixture
def sysfs(tmp_path: Path) -> Sysfs:
    made = Sysfs(tmp_path / "sys")
    made.nic("eth2", "01 02 03 04", 0, rdma="mlx5_0")
    made.nic("eth10", "21 22 23 24", 0, rdma="mlx5_1")
    made.nic("ib0", "81 82", 1, rdma="mlx5_bond_0")
    made.nic("mgmt", "85 86", 1, speed="1000")
    made.nic("unplugged", "87 88", 1, state="down")
    made.device("0a", 0, "0x030000", vendor="0x1a03")
    return made


def add_gpus(sysfs: Sysfs, vendor: str = "0x10de") -> None:
    for buses, numa in (("01 02 05 06", 0), ("21 22 25 26", 0), ("91 92", 1)):
        sysfs.device(buses, numa, "0x030200", vendor, device="0x2330")


def test_sysfs_without_gpus_has_processes(sysfs: Sysfs, tmp_path: Path) -> None:
    assert near(load(sysfs.root).repeated(1, 2)) == [["eth2", "eth10"], ["ib0"]]
    bare = Sysfs(tmp_path / "container")
    assert near(load(bare.root)) == [[]]
    bare.write("class/net/veth0", operstate="up", speed="-1")
    assert near(load(bare.root)) == [["veth0"]] and load(bare.root).hosts[0].nics[0].assumed
    with pytest.raises(ValueError, match="no sysfs"):
        load(tmp_path)


def test_sysfs_with_gpus(sysfs: Sysfs) -> None:
    add_gpus(sysfs)
    fabric = load(sysfs.root)
    assert near(fabric) == [["eth2"], ["eth10"], ["ib0"]]
    assert stops(fabric, 0, 2) == ["PCIe 0000:02:00.0", "CPU 0", "CPU 1", "GPU 2"]
    assert fabric.route(0, 1).speed == pytest.approx(GEN4)
    sysfs.device("a0", 0, "0x068000", "0x10de")
    assert load(sysfs.root).route(0, 1).speed == 450e9


def test_sysfs_lists_xgmi_links(sysfs: Sysfs) -> None:
    add_gpus(sysfs, "0x1002")
    nodes = "class/kfd/kfd/topology/nodes"
    for node, bus in enumerate((0x06, 0x26, 0x92)):
        sysfs.write(f"{nodes}/{node}", properties=f"location_id {bus << 8}\ndomain 0")
    sysfs.write(f"{nodes}/0/io_links/0", properties="type 11\nnode_to 1\nmax_bandwidth 200000")
    sysfs.write(f"{nodes}/0/io_links/1", properties="type 2\nnode_to 2\nmax_bandwidth 64000")
    assert [load(sysfs.root).route(0, peer).speed for peer in (1, 2)] == pytest.approx([200e9, GEN4])


def test_near_nics_become_a_list_for_each_local_rank(sysfs: Sysfs) -> None:
    def setting(**environment: str) -> str:
        return near_nics_setting(environment, sysfs.root)

    assert setting(RANK="0", WORLD_SIZE="4", LOCAL_WORLD_SIZE="2") == "eth2,eth10;ib0"
    assert setting(NCCL_TOPO_FILE=str(FILES / "smi.txt")) == "eth2;eth10;ib0;ib0"
    add_gpus(sysfs)
    assert setting() == "eth2;eth10;ib0"
    assert setting(CUDA_VISIBLE_DEVICES="2,0") == "ib0;eth2"
    assert setting(THESEUS_NICS="eth10,ib0") == "eth10;eth10;ib0"
    for wrong, said in (
        ({"CUDA_VISIBLE_DEVICES": "3"}, "GPUs 0 to 2"),
        ({"CUDA_VISIBLE_DEVICES": "GPU-8f2a"}, "GPU numbers"),
        ({"THESEUS_NICS": "eth7"}, "none of the topology's NICs"),
        ({"NCCL_TOPO_FILE": str(FILES / "cluster_v1.toml")}, "cluster file"),
    ):
        with pytest.raises(ValueError, match=said):
            setting(**wrong)
