/* A site's profiler and tuner, which print what NCCL tells them. VERSION is that of the profiler's interface. */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>

#define SAY(format, ...) dprintf(1, "site: " format "\n", __VA_ARGS__)
#define JOINED(a, b) a##b
#define TABLE(version) JOINED(ncclProfiler_v, version)

typedef struct {
#if VERSION < 5
  uint8_t kind;
#else
  uint64_t kind;
#endif
  const char* parent;
} Event;

static int begin(void** context, int* mask) {
  static int made;
  *context = malloc(99);
  snprintf(*context, 99, "communicator %d", ++made);
  *mask = (int)strtol(getenv("SITE_MASK"), NULL, 0);
  SAY("init %d", VERSION);
  return 0;
}

#if VERSION < 5
#define init begin
#else
static int init(void** context, uint64_t hash, int* mask) { return (void)hash, begin(context, mask); }
#endif

/* A handle is the text of the event's ancestry, so one that this plugin has not made shows, or crashes it. */
static int start(const char* context, char** handle, const Event* event) {
  *handle = malloc(99);
  snprintf(*handle, 99, "%s/%d", event->parent == NULL ? "" : event->parent, (int)event->kind);
  SAY("start %s of %s", *handle, context);
  return 0;
}
static int stop(const char* handle) { return SAY("stop %s", handle), 0; }
static int record(const char* handle, int state) { return SAY("state %d of %s", state, handle), 0; }
static int finalize(const char* context) { return SAY("finalize %s", context), 0; }

void* TABLE(VERSION)[] = {"site", init, start, stop, record, finalize};

static int succeed(void) { return 0; }
static int tune(void* context, int collective, size_t bytes) {
  return (void)context, SAY("tune %d of %zu bytes", collective, bytes), 0;
}

void* ncclTunerPlugin_v4[] = {"site", succeed, tune, succeed};
