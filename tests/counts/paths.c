// Runs one hot path of two ranks for callgrind, in rounds of the same work: paths creation|host|gpu ROUNDS CALLS.
//
// The program replaces the functions through which the machine and its load would decide what the library does.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <net/if.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/sem.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
#include <valgrind/callgrind.h>

#include "ranks.h"

enum { RANKS = 2, ELEMENTS = 16, PATIENCE_SECONDS = 200 };

static int rounds, calls;

static void demand(bool holds, const char* step) {
  if (holds) return;
  perror(step);
  exit(1);
}

// ---- The machine

// Set in each rank. No timer becomes due, and since the time is in the future, no wait for a condition times out.
static struct timespec stopped_at;

static void stop_clock(void) {
  demand(clock_gettime(CLOCK_MONOTONIC, &stopped_at) == 0, "clock_gettime");
  stopped_at = (struct timespec){stopped_at.tv_sec + PATIENCE_SECONDS, 0};
}

int clock_gettime(clockid_t clock, struct timespec* now) {
  if (clock != CLOCK_MONOTONIC || stopped_at.tv_sec == 0) return (int)syscall(SYS_clock_gettime, clock, now);
  *now = stopped_at;
  return 0;
}

// A core for each rank, since ranks that share one take another path.
int sched_getaffinity(pid_t process, size_t bytes, cpu_set_t* cores) {
  syscall(SYS_sched_getaffinity, process, bytes, cores);  // so that it is still counted
  CPU_ZERO_S(bytes, cores);
  for (int core = 0; core < RANKS; ++core) CPU_SET_S(core, bytes, cores);
  return 0;
}

// Leaves one interface, and no RDMA device or CPU quota. The namespace for IPC frees the semaphores at any end.
static void hide_machine(void) {
  demand(unshare(CLONE_NEWNET | CLONE_NEWNS | CLONE_NEWIPC) == 0, "unshare");
  demand(mount(NULL, "/", NULL, MS_REC | MS_PRIVATE, NULL) == 0, "keeping mounts private");
  demand(mount("none", "/sys", "tmpfs", 0, NULL) == 0, "hiding /sys");
  const struct ifreq request = {.ifr_name = "lo", .ifr_flags = IFF_UP};
  const int any = socket(AF_INET, SOCK_DGRAM, 0);
  demand(ioctl(any, SIOCSIFFLAGS, &request) == 0, "raising lo");
  close(any);
}

// ---- Turns: one rank runs at a time, until it would wait

// The library uses no semaphores of System V, so the counter can tell these system calls from the library's.
static int turns;
static _Thread_local const struct rank* taking_turns;

static void change_turns(int rank, short by) {
  demand(semop(turns, &(struct sembuf){(unsigned short)rank, by, 0}, 1) == 0, "semop");
}

static void pass_turn(void) {
  change_turns(1 - taking_turns->rank, 1);
  change_turns(taking_turns->rank, -1);
}

// How a rank waits for its own host.
int sched_yield(void) {
  if (taking_turns != NULL) pass_turn();
  return (int)syscall(SYS_sched_yield);
}

// How it waits for other hosts.
int ppoll(struct pollfd* descriptors, nfds_t count, const struct timespec* timeout, const sigset_t* mask) {
  struct timespec left = {0, 0};  // the kernel writes to it
  if (taking_turns != NULL) {
    pass_turn();
  } else if (timeout != NULL) {
    left = *timeout;
  }
  return (int)syscall(SYS_ppoll, descriptors, count, taking_turns || timeout ? &left : NULL, mask, _NSIG / 8);
}

// ---- The paths

// The marks are for the log of system calls.
static void begin_round(void) {
  VALGRIND_PRINTF("round begins\n");
  CALLGRIND_ZERO_STATS;
}

static void end_round(void) {
  CALLGRIND_DUMP_STATS;
  VALGRIND_PRINTF("round ends\n");
}

static ncclComm_t create(const struct rank* self) {
  ncclComm_t comm = NULL;
  ranks_demand(self, "ncclCommInitRank", ncclCommInitRank(&comm, RANKS, ranks_unique_id(self), self->rank));
  return comm;
}

static void all_reduce(const struct rank* self, ncclComm_t comm, float* data) {
  ranks_demand(self, "ncclAllReduce", ncclAllReduce(data, data + ELEMENTS, ELEMENTS, ncclFloat, ncclSum, comm, NULL));
}

// The first communicator also starts what a process has only once.
static void creation(struct rank* self) {
  stop_clock();
  create(self);
  for (int round = 0; round < rounds; ++round) {
    ranks_wait(self);
    begin_round();
    create(self);
    ranks_wait(self);
    end_round();
  }
  _exit(0);
}

// Rank 0 is counted. It calls when rank 1 has sent its part and waits, so it finds the message at its first poll.
static void host(struct rank* self) {
  static float data[2 * ELEMENTS];
  if (getenv("THESEUS_HOST") != NULL) setenv("THESEUS_HOST", self->rank == 0 ? "a" : "b", 1);
  stop_clock();
  const ncclComm_t comm = create(self);
  all_reduce(self, comm, data);  // connects, for which a rank waits in other ways
  ranks_wait(self);
  taking_turns = self;
  if (self->rank == 1) change_turns(1, -1);
  for (int round = -1; round < rounds; ++round) {  // the first fills the caches
    if (self->rank == 0 && round >= 0) begin_round();
    for (int call = 0; call < calls; ++call) {
      if (self->rank == 0) pass_turn();
      all_reduce(self, comm, data);
    }
    if (self->rank == 0 && round >= 0) end_round();
  }
  change_turns(1 - self->rank, 1);
  ranks_wait(self);
  _exit(0);
}

// One thread has both ranks, because the fake driver and the fake NCCL know only one process. No call waits.
static void gpu(struct rank* self) {
  void* const driver = dlopen("libcuda.so.1", RTLD_NOW);
  demand(driver != NULL, "loading libcuda.so.1");
  int (*const set_context)(size_t) = dlsym(driver, "cuCtxSetCurrent");
  int (*const allocate)(float**, size_t) = dlsym(driver, "cuMemAlloc_v2");
  ncclComm_t comms[RANKS];
  float* data[RANKS];
  stop_clock();
  for (int rank = 0; rank < RANKS; ++rank) {
    set_context(rank + 1);
    demand(allocate(&data[rank], 2 * ELEMENTS * sizeof(float)) == 0, "cuMemAlloc");
  }
  ranks_demand(self, "ncclCommInitAll", ncclCommInitAll(comms, RANKS, NULL));
  // With the clock stopped, the monitor's thread never finds a kernel done. So the caller does, once it has a backlog,
  // and only after that are the events reused.
  for (int round = -2; round < rounds; ++round) {
    if (round >= 0) begin_round();
    for (int call = 0; call < calls; ++call) {
      set_context(call % RANKS + 1);
      all_reduce(self, comms[call % RANKS], data[call % RANKS]);
    }
    if (round >= 0) end_round();
  }
  _exit(0);
}

int main(int count, char** words) {
  demand(count == 4, "usage: paths creation|host|gpu ROUNDS CALLS");
  rounds = atoi(words[2]);
  calls = atoi(words[3]);
  hide_machine();
  turns = semget(IPC_PRIVATE, RANKS, 0600);
  demand(turns >= 0, "semget");
  double notes[RANKS * RANKS_NOTES];
  if (strcmp(words[1], "gpu") == 0) return ranks_run(1, PATIENCE_SECONDS, gpu, notes);
  return ranks_run(RANKS, PATIENCE_SECONDS, strcmp(words[1], "host") == 0 ? host : creation, notes);
}
