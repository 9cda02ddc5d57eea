// A site's net plugin for tests, with one device for each interface in SITE_NICS. Compile it with -DVERSION=8 to 12.
//
// It runs over TCP, but behaves as RDMA does: a send needs a posted receive, and is done when it has arrived. It moves
// data only inside calls, and aborts where its caller breaks the interface's rules.
#define _GNU_SOURCE
#include <assert.h>
#include <errno.h>
#include <ifaddrs.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { kDevices = 8, kGrouped = 8, kRequests = 256, kGpu = 2, kSystemError = 2, kInvalidUsage = 5, kRemoteError = 6 };
// No state but the last affects a device's connections to itself. A lossy device completes its sends and drops them.
enum { kUp, kSilent, kFailing, kLossy, kNoLoopback };

// Tests read and set these. The arrays are by the sender's device.
int64_t site_link[kDevices], site_ns_per_byte[kDevices], site_bytes[kDevices];
int64_t site_source, site_destination, site_flushes, site_class;
_Atomic int64_t site_blocks;  // 1: the next registration makes it 2, and waits until it is 0
_Atomic int64_t site_objects, site_cancelled, site_finalized;
// By device: the only GPU memory that it may register, and where this plugin can access that.
int64_t site_gpu[kDevices], site_gpu_alias[kDevices];

#if VERSION >= 11
#define CONTEXT void *context,
#define CHECK_CONTEXT assert(context == names)
#else
#define CONTEXT
#define CHECK_CONTEXT
#endif
#if VERSION >= 10
#define PROFILER void *profiler,
typedef size_t Size;
#else
#define PROFILER
typedef int Size;
#endif

typedef struct {
  int count, tags[kGrouped], sizes[kGrouped];  // without any, it is an acknowledgement
} Offer;
typedef struct {
  struct End* end;  // null: free
  Offer offer;
  char* data[kGrouped];
  int missing;
  int header[2];  // of a send: its place in the offer, and its size
} Request;
typedef struct End {
  int fd, device, sends, to_itself, error, regions, taken, header[2];
  size_t posted, moved, acknowledged, offered, matched, bytes, offer_bytes;
  Request requests[kRequests], flush;
  Offer offers[kRequests];
} End;
typedef struct {
  End* end;
  char* data;
  size_t bytes;
  int64_t shift;
} Region;
typedef struct {
  struct sockaddr_in address;
  int device, pid;
  End* connecting;
  char filler[95], last;  // so that it needs all 128 bytes
} Handle;
typedef struct {
  char *name, *path;
  uint64_t guid;
  int memory, global;
#if VERSION > 8
  int flush;
#endif
  int speed, port, latency, connections, grouped, offload, offload_version;
#if VERSION > 8
  int part_count, parts[VERSION >= 12 ? 8 : 4];
  size_t longest[2];
#endif
#if VERSION > 10
  int batched;
  int16_t rail, plane;
#endif
} Properties;

static char* names[kDevices];
static struct sockaddr_in addresses[kDevices];
static int64_t free_at_ns[kDevices];
static int count, fused[kDevices][3];

static void* make(size_t bytes) {
  ++site_objects;
  return calloc(1, bytes);
}

static int destroy(void* object) {
  --site_objects;
  free(object);
  return 0;
}

static int devices(int* out) {
  *out = count;
  return 0;
}

static int properties(int device, Properties* out) {
  if (device < 0 || device >= count) return kInvalidUsage;
  *out = (Properties){names[device],
                      NULL,
                      device,
                      getenv("SITE_GPUS") ? 3 : 1,
                      .speed = 10000,
                      .connections = 999,
                      .grouped = kGrouped,
                      .offload = getenv("SITE_OFFLOAD") != NULL};
#if VERSION > 8
  out->part_count = 1;
  out->parts[0] = device;
  if (fused[device][0] > 0) memcpy(out->parts, fused[device] + 1, (out->part_count = 2) * sizeof(int));
  out->longest[0] = out->longest[1] = 1 << 30;
#endif
#if VERSION > 10
  out->batched = 1;
  out->rail = out->plane = -1;
#endif
  return 0;
}

static int fuse_two(int* device, int* count_and_parts) {
  memcpy(fused[count], count_and_parts, sizeof fused[count]);
  *device = count++;
  return 0;
}

static End* end_of(int fd, int device) {
  End* end = make(sizeof *end);
  end->fd = fd;
  end->device = device;
  setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
  return end;
}

static End* bound_to(int device) {
  End* end = end_of(socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0), device);
  setsockopt(end->fd, SOL_SOCKET, SO_BINDTODEVICE, names[device], strlen(names[device]));
  if (bind(end->fd, (struct sockaddr*)&addresses[device], sizeof addresses[device]) != 0) abort();
  return end;
}

static int close_end(End* end) {
  assert(end->regions == 0);
  for (int index = 0; index < kRequests; ++index) site_cancelled += end->requests[index].end != NULL;
  close(end->fd);
  return destroy(end);
}

static int listen_at(CONTEXT int device, Handle* handle, End** out) {
  CHECK_CONTEXT;
  *out = bound_to(device);
  *handle = (Handle){.device = device, .pid = getpid(), .last = 1};
  getsockname((*out)->fd, (struct sockaddr*)&handle->address, &(socklen_t){sizeof handle->address});
  return listen((*out)->fd, 1) == 0 ? 0 : kSystemError;
}

#if VERSION == 10
static int connect_to(int device, int* config, Handle* handle, End** out) {
#else
static int connect_to(CONTEXT int device, Handle* handle, End** out) {
#endif
  CHECK_CONTEXT;
  assert(handle->last == 1);
  if (handle->connecting == NULL) handle->connecting = bound_to(device);
  End* end = handle->connecting;
  end->sends = 1;
  end->to_itself = handle->pid == getpid() && handle->device == device;
  *out = connect(end->fd, (struct sockaddr*)&handle->address, sizeof handle->address) == 0 ? end : NULL;
  if (*out != NULL || errno == EINPROGRESS || errno == EALREADY) return 0;
  close_end(end);
  return kRemoteError;
}

static int accept_from(End* listener, End** out) {
  const int fd = accept4(listener->fd, NULL, NULL, SOCK_NONBLOCK | SOCK_CLOEXEC);
  *out = fd < 0 ? NULL : end_of(fd, listener->device);
  return 0;
}

static int add_region(End* end, char* data, size_t bytes, int kind, Region** out) {
  assert(kind != kGpu || (int64_t)data == site_gpu[end->device]);
  if (site_blocks == 1) {
    for (site_blocks = 2; site_blocks != 0;) usleep(1000);
  }
  *out = make(sizeof **out);
  **out = (Region){end, data, bytes, kind == kGpu ? site_gpu_alias[end->device] - site_gpu[end->device] : 0};
  ++end->regions;
  return 0;
}

static int remove_region(End* end, Region* region) {
  assert(region->end == end);
  --end->regions;
  return destroy(region);
}

static char* inside(const End* end, const Region* region, char* data, size_t bytes) {
  assert(region->end == end && data >= region->data && data + bytes <= region->data + region->bytes);
  return data + region->shift;
}

// Moves the bytes from `start` to `start + bytes` of a record, of which `done` have moved. Returns whether all have.
static int move(End* end, int out, void* data, size_t start, size_t bytes, size_t* done) {
  if (*done >= start + bytes) return 1;
  char* const at = (char*)data + *done - start;
  const size_t left = start + bytes - *done;
  const ssize_t moved = out ? send(end->fd, at, left, MSG_NOSIGNAL) : recv(end->fd, at, left, 0);
  if (moved > 0) *done += moved;
  if (moved == 0 || (moved < 0 && errno != EAGAIN)) end->error = kRemoteError;
  return *done == start + bytes;
}

// Whether a message may begin, at the device's rate.
static int is_due(End* end, int bytes) {
  if (end->to_itself || end->bytes > 0) return 1;
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  const int64_t now = time.tv_sec * 1000000000 + time.tv_nsec;
  if (free_at_ns[end->device] == 0) free_at_ns[end->device] = now + bytes * site_ns_per_byte[end->device];
  if (now < free_at_ns[end->device]) return 0;
  free_at_ns[end->device] = 0;
  site_bytes[end->device] += bytes;
  return 1;
}

static void advance_sender(End* end) {
  const int64_t link = end->to_itself ? kUp : site_link[end->device];
  if (link == kFailing) end->error = kRemoteError;
  if (end->to_itself && site_link[end->device] == kNoLoopback) end->error = kRemoteError;
  if (link == kSilent || link == kLossy || end->error != 0) return;
  for (; end->moved < end->posted; ++end->moved, end->bytes = 0) {
    Request* const next = &end->requests[end->moved % kRequests];
    if (!is_due(end, next->header[1]) || !move(end, 1, next->header, 0, sizeof next->header, &end->bytes)) break;
    if (!move(end, 1, next->data[0], sizeof next->header, next->header[1], &end->bytes)) break;
  }
  while (move(end, 0, &end->offers[end->offered % kRequests], 0, sizeof(Offer), &end->offer_bytes)) {
    end->offer_bytes = 0;
    if (end->offers[end->offered % kRequests].count > 0) {
      ++end->offered;
    } else {
      end->requests[end->acknowledged++ % kRequests].missing = 0;
    }
  }
}

// They are too few to fill the socket.
static void answer(End* end, Offer* offer) {
  if (!move(end, 1, offer, 0, sizeof *offer, &(size_t){0})) end->error = kRemoteError;
}

static void advance_receiver(End* end) {
  while (end->moved < end->posted && move(end, 0, end->header, 0, sizeof end->header, &end->bytes)) {
    Request* const next = &end->requests[end->moved % kRequests];
    if (!move(end, 0, next->data[end->header[0]], sizeof end->header, end->header[1], &end->bytes)) break;
    next->offer.sizes[end->header[0]] = end->header[1];
    end->bytes = 0;
    end->moved += --next->missing == 0;
    answer(end, &(Offer){0});
  }
}

static Request* add_request(End* end, int messages) {
  Request* const request = &end->requests[end->posted++ % kRequests];
  assert(request->end == NULL);
  *request = (Request){end, {messages}, .missing = messages};
  return request;
}

static int is_lossy(const End* end) { return site_link[end->device] == kLossy && !end->to_itself; }

static int post_send(End* end, char* data, Size bytes, int tag, Region* region, PROFILER Request** out) {
  assert(end->sends);
  *out = NULL;
  if (is_lossy(end)) {
    *out = add_request(end, 0);
    return 0;
  }
  advance_sender(end);
  if (end->error != 0 || end->matched == end->offered) return end->error;
  const Offer* const offer = &end->offers[end->matched % kRequests];
  int index = 0;
  while (index < offer->count && (offer->tags[index] != tag || (end->taken >> index & 1))) ++index;
  if (index == offer->count) return 0;
  if ((int)bytes > offer->sizes[index]) return kInvalidUsage;
  end->taken = (end->taken | 1 << index) % ((1 << offer->count) - 1);
  end->matched += end->taken == 0;
  *out = add_request(end, 1);
  (*out)->data[0] = inside(end, region, data, bytes);
  (*out)->header[0] = index;
  (*out)->header[1] = (*out)->offer.sizes[0] = bytes;
  site_source = (int64_t)data;
  return 0;
}

static int post_receive(End* end, int buffers, char** data, Size* sizes, int* tags, Region** regions,
                        PROFILER Request** out) {
  assert(!end->sends);
  *out = add_request(end, buffers);
  for (int index = 0; index < buffers; ++index) {
    (*out)->data[index] = inside(end, regions[index], data[index], sizes[index]);
    (*out)->offer.tags[index] = tags[index];
    (*out)->offer.sizes[index] = sizes[index];
  }
  site_destination = (int64_t)data[0];
  answer(end, &(*out)->offer);
  return 0;
}

static int flush(End* end, int buffers, char** data, int* sizes, Region** regions, Request** out) {
  end->flush.end = end;
  *out = inside(end, regions[0], data[0], sizes[0]) == data[0] ? NULL : &end->flush;
  ++site_flushes;
  return 0;
}

static int test(Request* request, int* done, int* sizes) {
  End* const end = request->end;
  assert(end != NULL);
  end->sends ? advance_sender(end) : advance_receiver(end);
  *done = request->missing == 0 || (end->sends && is_lossy(end));
  if (!*done) return end->error;
  if (sizes != NULL) memcpy(sizes, request->offer.sizes, request->offer.count * sizeof(int));
  request->end = NULL;
  return 0;
}

static int finalize(void* context) {
  if (context == NULL) return 0;  // NCCL 2.28 calls it after a failed init too
  CHECK_CONTEXT;
  ++site_finalized;
  return 0;
}

#define JOIN(a, b) a##b
#define NAMED(kind, version) JOIN(kind##_v, version)
static int init(void** context, uint64_t communicator, int* config);
void* NAMED(ncclNetPlugin, VERSION)[22] = {"Sockets", init};

// It fills in its table only now, and through the exported symbol, as plugins with several transports do.
static int init(void** context, uint64_t communicator, int* config) {
  void* const functions[] = {devices,       properties, listen_at,    connect_to, accept_from, add_region, NULL,
                             remove_region, post_send,  post_receive, flush,      test,        close_end,  close_end,
                             close_end,     NULL,       NULL,         NULL,       finalize};
  memcpy(&NAMED(ncclNetPlugin, VERSION)[2], functions, sizeof functions);
  if (getenv("SITE_FUSES") != NULL) NAMED(ncclNetPlugin, VERSION)[19] = fuse_two;
  if (VERSION >= 11) site_class = *config;
  struct ifaddrs* all = NULL;
  if (getenv("SITE_NICS") == NULL) return kSystemError;
  if (VERSION >= 11) *context = names;  // not before: NCCL 2.28 would give it to its own transport's finalize
  if (count > 0) return 0;
  if (getifaddrs(&all) != 0) return kSystemError;
  for (char* list = strdup(getenv("SITE_NICS")); list != NULL; ++count) {
    names[count] = strsep(&list, ",");
    const struct ifaddrs* own = all;
    while (!own->ifa_addr || own->ifa_addr->sa_family != AF_INET || strcmp(own->ifa_name, names[count]))
      own = own->ifa_next;
    addresses[count] = *(struct sockaddr_in*)own->ifa_addr;
  }
  freeifaddrs(all);
  return 0;
}

#ifdef OTHER_TABLES
int ncclCollNetPlugin_v10, ncclGinPlugin_v13, ncclRmaPlugin_v17, ncclTunerPlugin_v4, ncclProfiler_v5;
#endif
