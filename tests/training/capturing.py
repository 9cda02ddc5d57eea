"""Captures AllReduces in a CUDA graph, and prints the number of its nodes."""

import ctypes
import os

import torch
import torch.distributed as dist

if __name__ == "__main__":
    torch.cuda.set_device(device := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
    dist.init_process_group("nccl", device_id=device)
    dist.all_reduce(data := torch.ones(16, device=device))
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph(keep_graph=True)):
        for _ in range(3):
            dist.all_reduce(data)
    nodes, handle = ctypes.c_size_t(), ctypes.c_void_p(graph.raw_cuda_graph())
    assert ctypes.CDLL("libcuda.so.1").cuGraphGetNodes(handle, None, ctypes.byref(nodes)) == 0
    graph.replay()
    assert data[0].item() == dist.get_world_size() ** 4
    print(f"nodes {nodes.value}\n", end="", flush=True)
    del graph
    dist.destroy_process_group()
