/* A rank in C that repeats one step until the file "stop" exists in its machine's folder: a large sum over all ranks,
 * and an average that NCCL 2.31 gets wrong. It is linked to NCCL, or opens the library that -DOPENS names. */
#include <dlfcn.h>
#include <nccl.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#ifdef OPENS
#define NCCL(name) ((__typeof__(&name))dlsym(dlopen(OPENS, RTLD_LAZY), #name))
#else
#define NCCL(name) name
#endif
#define CHECK(call) ((call) == 0 || (fprintf(stderr, "%s has failed\n", #call), exit(1), 0))

int cuInit(unsigned), cuDevicePrimaryCtxRetain(void**, int), cuCtxSetCurrent(void*), cuCtxSynchronize(void);
int cuMemAlloc_v2(float**, size_t);

enum { kCount = 1 << 16, kBlock = 259 };

static int setting(const char* of_open_mpi, const char* usual) { return atoi(getenv(of_open_mpi) ?: getenv(usual)); }

static ncclUniqueId shared_id(int rank) {
  ncclUniqueId id;
  FILE* file = NULL;
  if (rank == 0) {
    CHECK(NCCL(ncclGetUniqueId)(&id));
    file = fopen("id.new", "w");
    CHECK(fwrite(&id, sizeof id, 1, file) != 1 || fclose(file) || rename("id.new", "id"));
  }
  while (!(file = fopen("id", "r"))) usleep(10000);
  CHECK(fread(&id, sizeof id, 1, file) != 1);
  return id;
}

int main(void) {
  const int rank = setting("OMPI_COMM_WORLD_RANK", "RANK"), ranks = setting("OMPI_COMM_WORLD_SIZE", "WORLD_SIZE");
  const int gpu = setting("OMPI_COMM_WORLD_LOCAL_RANK", "LOCAL_RANK");
  void* context;
  float* data; /* the processor can reach an emulated GPU's memory */
  ncclComm_t world, across;
  CHECK(chdir(getenv("FAKE_MACHINE")) || cuInit(0) || cuDevicePrimaryCtxRetain(&context, gpu));
  CHECK(cuCtxSetCurrent(context) || cuMemAlloc_v2(&data, kCount * sizeof(float)));
  CHECK(NCCL(ncclCommInitRank)(&world, ranks, shared_id(rank), rank));
  CHECK(NCCL(ncclCommSplit)(world, gpu, rank, &across, NULL));
  for (int stops = 0; !stops;) {
    for (int at = 0; at < kCount; ++at) data[at] = 1;
    data[0] = access("stop", F_OK) == 0;
    CHECK(NCCL(ncclAllReduce)(data, data, kCount, ncclFloat, ncclSum, world, NULL) || cuCtxSynchronize());
    CHECK(data[kCount - 1] != ranks);
    stops = data[0] != 0;
    CHECK(NCCL(ncclReduceScatter)(data + 1, data + kCount / 2, kBlock, ncclFloat, ncclAvg, across, NULL));
    CHECK(cuCtxSynchronize());
    puts(data[kCount / 2] == ranks ? "summed" : "wrong average"), fflush(stdout);
  }
  CHECK(NCCL(ncclCommDestroy)(across) || NCCL(ncclCommDestroy)(world));
}
