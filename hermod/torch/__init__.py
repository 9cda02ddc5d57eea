"""Tags the requests of a PyTorch job automatically.

    import hermod.torch
    hermod.torch.watch(model)          # DDP, FSDP2, a pipeline stage, or any module
    hermod.bind(expert_group, "ep")    # all-to-alls of a mixture of experts

It changes no result, and needs PyTorch 2.4 or later, which the rest of hermod does not. `theseus run --hermod` does
this for an unchanged program.
"""

from hermod.torch.watch import Watch, watch

__all__ = ["Watch", "watch"]
