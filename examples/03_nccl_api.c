// An AllReduce through NCCL's C API, with two ranks in one thread and buffers in host memory.
#include <nccl.h>
#include <stdio.h>

int main(void) {
  ncclComm_t comms[2];
  float data[2] = {1, 41};
  if (ncclCommInitAll(comms, 2, NULL) != ncclSuccess) {
    fprintf(stderr, "%s\n", ncclGetLastError(NULL));
    return 1;
  }
  // One thread drives both ranks, so their calls must be in one group.
  ncclGroupStart();
  for (int rank = 0; rank < 2; rank++) {
    ncclAllReduce(&data[rank], &data[rank], 1, ncclFloat, ncclSum, comms[rank], NULL);
  }
  if (ncclGroupEnd() != ncclSuccess) {
    fprintf(stderr, "%s\n", ncclGetLastError(comms[0]));
    return 1;
  }
  printf("%g %g\n", data[0], data[1]);
  for (int rank = 0; rank < 2; rank++) ncclCommDestroy(comms[rank]);
  return data[0] == 42 && data[1] == 42 ? 0 : 1;
}
