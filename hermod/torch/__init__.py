"""Tags the requests of a PyTorch job automatically.

    import hermod.torch
    hermod.torch.watch(model)          # DDP, FSDP2, a pipeline stage, or any module
    hermod.bind(expert_group, "ep")    # all-to-alls of a mixture of experts

It uses the public hooks of torch 2.4 and later, changes no result, and needs PyTorch, which the rest of hermod does
not.
"""

from hermod.torch.watch import Watch, watch

__all__ = ["Watch", "watch"]
