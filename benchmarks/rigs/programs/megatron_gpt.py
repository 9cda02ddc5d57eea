"""Megatron-Core's GPT: tensor and pipeline parallelism inside the hosts, and data parallelism across them.

Megatron-Core needs CUDA. On a single GPU, this trains the same model on the same batches without any parallelism.
"""

# Megatron-Core is installed only beside PyTorch's CUDA build.
# mypy: disable-error-code="import-not-found"

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig, finalize_model_grads
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.tensor_parallel import model_parallel_cuda_manual_seed
from megatron.core.transformer import TransformerConfig
from megatron.core.transformer.moe import moe_utils
from torch import Tensor

from benchmarks.rigs.programs.run import LEARNING_RATE, VOCABULARY, Run

_SAMPLES = 4  # of a step


def _draw_weights(model: Any, ways: int) -> None:
    """Draws each matrix from its name in the whole model, so that it does not depend on the layout."""
    for name, weight in model.named_parameters():
        if weight.dim() < 2:
            continue
        whole_name = re.sub(r"(?<=layers\.)\d+", lambda at: str(model.decoder.layers[int(at[0])].layer_number), name)
        parts, dim = (ways, weight.partition_dim) if getattr(weight, "tensor_model_parallel", False) else (1, 0)
        shape = list(weight.shape)
        shape[dim] *= parts
        whole = 0.02 * torch.randn(shape, generator=torch.Generator().manual_seed(zlib.crc32(whole_name.encode())))
        weight.data.copy_(whole.chunk(parts, dim)[parallel_state.get_tensor_model_parallel_rank() % parts])


def _model(run: Run, ways: int, experts: int | None = None) -> Any:
    config = TransformerConfig(
        num_layers=run.layers,
        hidden_size=run.width,
        num_attention_heads=2,
        hidden_dropout=0.0,
        attention_dropout=0.0,
        tensor_model_parallel_size=ways,
        pipeline_model_parallel_size=ways,
        num_moe_experts=experts,
        expert_model_parallel_size=parallel_state.get_expert_model_parallel_world_size(),
        moe_token_dispatcher_type="alltoall",
        pipeline_dtype=torch.float32,
        use_cpu_initialization=True,
        finalize_model_grads_func=finalize_model_grads,
    )
    first, last = parallel_state.is_pipeline_first_stage(), parallel_state.is_pipeline_last_stage()
    layer = get_gpt_layer_local_spec(experts)
    model = GPTModel(config, layer, VOCABULARY, run.tokens, pre_process=first, post_process=last)
    _draw_weights(model, ways)
    return DistributedDataParallel(config, DistributedDataParallelConfig(), model.to(run.device))


def _forward(samples: Iterator[Tensor], model: Any) -> tuple[Tensor, Callable[[Tensor], object]]:
    tokens = next(samples)[None]
    positions = torch.arange(tokens.numel(), device=tokens.device)[None]
    output = model(tokens, positions, None, labels=tokens.roll(-1))
    return output, lambda losses: (losses.mean(), {"loss": losses.detach().mean()})


def megatron(run: Run) -> None:
    """On eight ranks, each of the three kinds of parallelism is twofold."""
    ways = min(2, dist.get_world_size())
    parallel_state.initialize_model_parallel(ways, ways, order="tp-cp-ep-pp-dp")
    model_parallel_cuda_manual_seed(0)
    _train(run, _model(run, ways), ways)


def megatron_moe(run: Run) -> None:
    """Four experts in each layer, which pairs of ranks share."""
    vars(moe_utils).setdefault("te_general_gemm", None)  # 0.16.1 leaves it undefined without Transformer Engine
    parallel_state.initialize_model_parallel(expert_model_parallel_size=2)
    model_parallel_cuda_manual_seed(0)
    _train(run, _model(run, ways=1, experts=4), ways=1)


def _train(run: Run, model: Any, ways: int) -> None:
    optimizer = get_megatron_optimizer(OptimizerConfig(lr=LEARNING_RATE), [model])
    own = range(parallel_state.get_data_parallel_rank(), _SAMPLES, parallel_state.get_data_parallel_world_size())
    for step in range(1, run.steps + 1):
        model.zero_grad_buffer()
        optimizer.zero_grad()
        results = get_forward_backward_func()(
            forward_step_func=_forward,
            data_iterator=(run.text(step, sample).to(run.device, non_blocking=True) for sample in own),
            model=[model],
            num_microbatches=len(own),
            seq_length=run.tokens,
            micro_batch_size=1,
        )
        _, norm, _ = optimizer.step()
        # Only the last stage has losses.
        if run.log(step, ways * sum(each["loss"] for each in results) / len(own), norm):
            break
    parallel_state.destroy_model_parallel()
