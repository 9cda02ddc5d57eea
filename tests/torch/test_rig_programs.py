"""The rigs' training programs communicate in the types that their names promise, whatever PyTorch's defaults are."""

import pytest

torch = pytest.importorskip("torch", reason="torch is missing: pip install torch")


@pytest.mark.parametrize(
    ("name", "gathered", "added"),
    [("fsdp", "float32", "float32"), ("fsdp_bf16", "bfloat16", "bfloat16"), ("fsdp_mixed", "bfloat16", "float32")],
)
@pytest.mark.slow
def test_fsdp_gathers_and_adds_in_its_types(name, gathered, added, tmp_path):
    from torch.testing._internal.distributed.fake_pg import FakeStore

    from benchmarks.rigs.programs import layouts
    from benchmarks.rigs.programs.run import Run

    torch.distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    try:
        with torch.profiler.profile(record_shapes=True) as profile:
            getattr(layouts, name)(Run(name, torch.device("cpu"), tmp_path, steps=1))
    finally:
        torch.distributed.destroy_process_group()

    def types_of(operator):
        calls = [each for each in profile.events() if each.name.startswith("c10d::") and operator in each.name]
        return {each.input_dtypes[0] for each in calls}

    names = {"float32": "float", "bfloat16": "c10::BFloat16"}
    assert (types_of("gather"), types_of("scatter")) == ({names[gathered]}, {names[added]})
