/* What Theseus adds to NCCL: the job's context, from which every communicator selects its schedules, and coflow tags.
 *
 * Link with libtheseus.so.0 (pkg-config nccl names its folder). Calls return at once and never delay a collective. A
 * published record takes effect on all ranks of a communicator before the same request; theseusContextSync reports
 * whether it was accepted. Results are ncclResult_t values: 0 is success, and ncclInvalidArgument a malformed argument.
 * theseusGetLastError returns the message.
 */
#ifndef THESEUS_H_
#define THESEUS_H_

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

/* What updates an attribute. */
typedef enum {
  theseusExogenous = 0,  /* set by theseusSetExo */
  theseusRequests = 1,   /* counts requests of the communicator */
  theseusAgreements = 2, /* counts agreements */
  theseusSeconds = 3,    /* seconds since it was installed, as agreed */
  theseusSmooth = 4,     /* at each agreement: value += first * (source - value) */
  theseusHysteresis = 5, /* 1 from when source falls below first until it rises above second */
  theseusDwell = 6       /* follows source, at most one change in first seconds */
} theseusHook_t;

/* Defines an attribute of `length` numbers (1: a number, not an array), all `initial`. `source`: the attribute that
 * Smooth, Hysteresis and Dwell follow; otherwise NULL. Names consist of letters, digits, and . _ - : */
int theseusNewAttr(const char* name, theseusHook_t hook, uint32_t length, double initial, const char* source,
                   double first, double second);

/* Sets `count` elements of an exogenous attribute, all in one version. NULL `indices` means 0 to count - 1. */
int theseusSetExo(const char* name, size_t count, const uint32_t* indices, const double* values);

/* A schedule: an algorithm or a plan for one collective, and the policy that selects it. Collectives are numbered
 * 0 AllReduce, 1 AllGather, 2 ReduceScatter, 3 Broadcast, 4 Reduce, 5 AllToAll, 6 Gather, 7 Scatter. */
typedef struct {
  const char* name;
  int collective;
  int root;              /* of rooted collectives; -1: any */
  const char* algorithm; /* a built-in algorithm; NULL: use `plan` */
  const void* plan;      /* a plan file (resccl compile), and its length */
  size_t plan_bytes;
  const char* usable;   /* policy expression: when it may run; NULL: always */
  const char* score;    /* policy expression: ranks usable schedules; NULL: 0 */
  const char* replaces; /* name of the schedule that it replaces; NULL: none */
} theseusSched_t;

/* Publishes a schedule. A communicator can select it once all its ranks have prepared it. */
int theseusNewSched(const theseusSched_t* schedule);

/* Removes the schedule with this name. Requests that are running finish with it. */
int theseusRemoveSched(const char* name);

/* Waits at most `seconds` (negative: no limit) until the job's log has accepted or refused everything that this process
 * published. Returns the first refusal since the last call, if any. */
int theseusContextSync(double seconds);

/* A coflow is the traffic of one communication step of training. The sooner it is needed, the higher its priority. */
typedef enum {
  theseusCoflowNone = 0,
  theseusCoflowEp = 1,   /* expert parallel */
  theseusCoflowPp = 2,   /* pipeline parallel */
  theseusCoflowDp = 3,   /* data parallel: gradients, and parameters gathered after the step */
  theseusCoflowParam = 4 /* parameters gathered just before a layer computes */
} theseusCoflow_t;

/* Tags the requests that this thread makes from now on. Numbers count from 0, and layers count over all pipeline
 * stages; -1: unknown. `backward`: nonzero in a backward pass. A tag affects only priority, never a result, so ranks
 * may be tagged differently. */
int theseusSetCoflow(int iteration, int microBatch, theseusCoflow_t type, int layer, int backward);

/* Sets the coflow type of those requests of `comm`, an ncclComm_t, whose tag has none. */
int theseusBindCoflow(void* comm, theseusCoflow_t type);

/* The message of this thread's last failing theseus* call; "" if there was none. */
const char* theseusGetLastError(void);

#ifdef __cplusplus
}
#endif

#endif /* THESEUS_H_ */
