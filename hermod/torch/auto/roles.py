"""What each process group carries."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch.distributed as dist
from torch import nn

from hermod.tags import CoflowType, manual, runs_on_theseus, set_type
from hermod.torch.auto.objects import DDP, FSDP1, MEGATRON_DDP, MESH, STAGE, only
from hermod.torch.data_parallel import fsdp_groups

Roles = dict[Any, set[CoflowType]]

_MESH_NAMES: dict[CoflowType, tuple[str, ...]] = {
    "ep": ("ep", "expert"),
    "pp": ("pp", "pipeline"),
    "dp": ("dp", "ddp", "dp_replicate", "replicate"),
}
# Its wrapper has these as NAME_group, whether they come from parallel_state or from a ProcessGroupCollection.
_MEGATRON_NAMES: dict[CoflowType, tuple[str, ...]] = {
    "ep": ("ep",),
    "pp": ("pp",),
    "dp": ("dp", "dp_cp", "intra_dp_cp", "expt_dp", "intra_expt_dp", "inter_dist_opt"),
}
_LISTED_RANKS = 4


def find_roles(objects: list[Any], models: list[nn.Module]) -> Roles:
    """Returns the roles of the living groups that have several ranks."""
    pairs = [pair for model in models for pair in _of_model(model)]
    pairs += [(stage.group or dist.group.WORLD, "pp") for stage in only(objects, STAGE)]
    used = {dist.group.WORLD, *(group for group, _ in pairs)}
    used |= {vars(each).get("process_group") for each in only(objects, FSDP1)}
    for mesh in only(objects, MESH):
        # Programs also call the dimension of FSDP's shards "dp".
        pairs += [(group, role) for group, role in _of_mesh(mesh) if role != "dp" or group not in used]
    roles: Roles = {group: set() for group in manual.types}
    for group, role in pairs:
        roles.setdefault(group, set()).add(role)
    return {group: own for group, own in roles.items() if len(_ranks(group)) > 1}


def bind_roles(roles: Roles, models: list[nn.Module]) -> None:
    """Binds each group to its most urgent role. Gradients in such a group have tags of their own."""
    # These also carry what a pass waits for, such as DDP's buffers and the statistics of SyncBatchNorm.
    mixed = {dist.group.WORLD, *(each.process_group for model in models for each in only(model.modules(), DDP))}
    for group, own in roles.items():
        if group in manual.types or not runs_on_theseus(group):
            continue
        if urgent := own - {"dp"}:
            set_type(group, min(urgent))
        elif group not in mixed:
            set_type(group, "dp")


def describe(roles: Roles) -> str:
    """Lists the roles with their ranks. Groups that are alike appear once."""
    entries = set()
    for group, own in roles.items():
        ranks = _ranks(group)
        members = str(ranks) if len(ranks) <= _LISTED_RANKS else f"[{ranks[0]}, {ranks[1]}, ..., {ranks[-1]}]"
        if group in manual.types:
            entries.add(f"{manual.types[group] or 'none'} {members} (bound by the program)")
        else:
            entries.add(f"{'+'.join(sorted(own))} {members}{'' if runs_on_theseus(group) else ' (not on Theseus)'}")
    return ", ".join(sorted(entries))


def _ranks(group: Any) -> list[int]:
    try:
        return [] if group is None else dist.get_process_group_ranks(group)
    except (KeyError, ValueError):  # it was destroyed
        return []


def _of_model(model: nn.Module) -> Iterator[tuple[Any, CoflowType]]:
    yield from fsdp_groups(model)
    for wrapper in only(model.modules(), DDP):
        yield wrapper.process_group, "dp"
    for wrapper in only(model.modules(), MEGATRON_DDP):
        for role, names in _MEGATRON_NAMES.items():
            for name in names:
                if "expt" in name and not wrapper.expert_parallel_buffers:  # dense models have these groups too
                    continue
                groups = getattr(wrapper, f"{name}_group", None)
                yield from ((group, role) for group in (groups if isinstance(groups, list) else [groups]))


def _of_mesh(mesh: Any) -> Iterator[tuple[Any, CoflowType]]:
    for name in getattr(mesh, "mesh_dim_names", None) or ():
        for role, names in _MESH_NAMES.items():
            if name.lower() in names:
                # A mesh may have no groups, or none for this rank.
                with contextlib.suppress(RuntimeError, LookupError, AssertionError, ValueError):
                    yield mesh.get_group(name), role
