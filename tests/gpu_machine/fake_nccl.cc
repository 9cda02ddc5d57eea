// A "real" NCCL of the release VERSION. On the emulated GPUs it works: AllReduce (sums of floats), Broadcast,
// AllGather, send and recv. Messages are files in the folder FAKE_MACHINE, and kernels are host functions on the
// caller's stream.
//
// It is as unkind as NCCL: a group launches nothing before its end, and both the creation of a communicator and its
// first collective wait for all ranks and for the device. Each line of the file `delay` holds a number of bytes and of
// milliseconds: collectives of that size or more take that much longer.
//
// FAKE_NCCL_FAIL names a function that fails. The file FAKE_NCCL_LOG gets a line for each call, and for each handle
// that this library has not made. With FAKE_NCCL_MARK it needs no GPU: a call moves no data, but fills the receive
// buffer with kMark at once, so that a result tells who made it.
#include <dlfcn.h>
#include <unistd.h>

#include <atomic>
#include <cstdarg>
#include <cstdio>
#include <cstring>
#include <fstream>
#include <functional>
#include <map>
#include <string>
#include <type_traits>
#include <utility>
#include <vector>

namespace {

enum {
  kSuccess = 0,
  kUnhandledCudaError = 1,
  kSystemError = 2,
  kInvalidArgument = 4,
  kInvalidUsage = 5,
  kInProgress = 7
};
enum { kFloat = 7, kFirstUserOp = 40, kMark = 77 };
enum { kCommMagic = 0x600DC033, kWindowMagic = 0x600D71D0 };
constexpr size_t kBytes[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};
const bool kOnlyMarks = getenv("FAKE_NCCL_MARK") != nullptr;
const char* const kLog = getenv("FAKE_NCCL_LOG");

struct UniqueId {
  char text[128];
};

std::string path_of(const std::string& name) {
  const char* const folder = getenv("FAKE_MACHINE");
  return std::string(folder != nullptr ? folder : ".") + "/" + name;
}

// Calls a function of the driver that the process has loaded. Returns -1 if there is none.
template <class... Arguments>
int driver(const char* name, Arguments... arguments) {
  void* const library = dlopen("libcuda.so.1", RTLD_LAZY | RTLD_NOLOAD);
  return library == nullptr ? -1 : reinterpret_cast<int (*)(Arguments...)>(dlsym(library, name))(arguments...);
}

// -1: the thread has none.
int current_device() {
  int device = -1;
  return driver("cuCtxGetDevice", &device) == 0 ? device : -1;
}

// Without a log it neither allocates nor calls the system, which tests/counts would take for the caller's work.
[[gnu::format(printf, 1, 2)]] void note(const char* format, ...) {
  if (kLog == nullptr) return;
  char line[256];
  va_list arguments;
  va_start(arguments, format);
  vsnprintf(line, sizeof line, format, arguments);
  va_end(arguments);
  const int device = current_device();
  std::ofstream(kLog, std::ios::app) << line + (device < 0 ? "" : " device=" + std::to_string(device)) + "\n";
}

// Read when a communicator is made: Theseus rebinds getenv, so tests/counts would count it in each call.
std::atomic<const char*> failing_function;

int outcome_of(const char* function) {
  const char* const failing = failing_function;
  return failing != nullptr && strcmp(failing, function) == 0 ? kUnhandledCudaError : kSuccess;
}

struct Comm {
  int magic;
  std::string id;
  int ranks, rank, device;
  bool blocking;
  bool connected = false;
  std::atomic<bool> used = false;
  std::atomic<bool> aborted = false;
  std::atomic<int> polls_left = 0;       // of a non-blocking one, until its call is "done"
  std::function<void()> on_done = {};    // what it has put off until then
  std::map<std::string, long> counts{};  // of the messages on each way
  std::vector<std::pair<const float*, float>> factors{};

  void put(const char* kind, int to, const void* data, size_t bytes) {
    const std::string name = path_of(id + kind + std::to_string(rank) + "-" + std::to_string(to) + "-" +
                                     std::to_string(counts[std::string("to") + kind + std::to_string(to)]++));
    std::ofstream(name + ".new").write(static_cast<const char*>(data), bytes);
    rename((name + ".new").c_str(), name.c_str());
  }
  void get(const char* kind, int from, void* data, size_t bytes) {
    const std::string name = path_of(id + kind + std::to_string(from) + "-" + std::to_string(rank) + "-" +
                                     std::to_string(counts[std::string("from") + kind + std::to_string(from)]++));
    while (access(name.c_str(), F_OK) != 0 && !aborted) usleep(50);
    std::ifstream(name).read(static_cast<char*>(data), bytes);
    unlink(name.c_str());
  }
  template <class Call>
  void on_device(Call call) {
    intptr_t context = device + 1;
    driver("cuCtxPushCurrent_v2", context);
    call();
    driver("cuCtxPopCurrent_v2", &context);
  }
  void wait_for_device() {
    if (kOnlyMarks) return;
    on_device([] {
      void* memory = nullptr;
      driver("cuMemAlloc_v2", &memory, size_t{1});
      driver("cuMemFree_v2", memory);
    });
  }
  void arrive() { std::ofstream(path_of(id + (connected ? "connect" : "init") + std::to_string(rank))); }
  void await_all() {
    for (int other = 0; other < ranks; ++other) {
      while (access(path_of(id + (connected ? "connect" : "init") + std::to_string(other)).c_str(), F_OK) != 0 &&
             !aborted)
        usleep(200);
    }
    wait_for_device();
  }
};

struct Window {
  int magic;
  void* memory;
};

template <class Handle>
int check(const char* function, const Handle* handle) {
  if (handle != nullptr && handle->magic == (std::is_same_v<Handle, Comm> ? kCommMagic : kWindowMagic))
    return outcome_of(function);
  note("FOREIGN HANDLE in %s", function);
  return kInvalidArgument;
}

#define CHECK(handle) \
  if (const int code = check(__func__, handle); code != kSuccess) return code

struct Operation {
  Comm* comm;
  void* stream;
  char kind;  // collective, send or receive: the order in which a group runs them
  std::function<void()> run;
};

std::atomic<long> calls, registered;
thread_local int depth;
thread_local std::vector<Operation> queued;
thread_local std::vector<std::function<void()>> set_ups;  // of communicators and windows

void launch(const Operation& operation) {
  const auto call = +[](void* run) { (*static_cast<std::function<void()>*>(run))(); };
  // Never freed: a graph may run it again.
  operation.comm->on_device(
      [&] { driver("cuLaunchHostFunc", operation.stream, call, new std::function(operation.run)); });
}

int end_group() {
  for (const auto& set_up : std::exchange(set_ups, {})) set_up();
  if (queued.empty()) return kSuccess;
  const std::vector<Operation> all = std::exchange(queued, {});
  std::vector<Comm*> connecting;
  for (const Operation& each : all) {
    if (each.kind != 'c' || each.comm->connected) continue;
    each.comm->connected = true;
    each.comm->arrive();
    connecting.push_back(each.comm);
  }
  for (Comm* comm : connecting) comm->await_all();
  const auto launch_all = [all] {
    for (const char kind : {'c', 's', 'r'}) {
      for (const Operation& each : all) {
        if (each.kind == kind) launch(each);
      }
    }
  };
  if (all[0].comm->blocking) return launch_all(), kSuccess;
  all[0].comm->on_done = launch_all;
  all[0].comm->polls_left = 3;
  return kInProgress;
}

int set_up_at_end_of_group(std::function<void()> set_up) {
  set_ups.push_back(std::move(set_up));
  return depth > 0 ? kSuccess : end_group();
}

struct Call {
  const char* function;
  void* out;
  size_t count;
  int type;
  int what;  // the operator, the root or the peer
  Comm* comm;
  void* stream;
};

// `run` moves the data; null: this function only marks.
template <class Run = std::nullptr_t>
int add(const Call& call, char kind = 'c', Run run = nullptr) {
  if (const int code = check(call.function, call.comm); code != kSuccess) return code;
  if (call.comm->polls_left > 0) return kInvalidUsage;
  note("%s rank=%d count=%zu type=%d what=%d stream=%zu", call.function, call.comm->rank, call.count, call.type,
       call.what, reinterpret_cast<size_t>(call.stream));
  ++calls;
  call.comm->used = true;
  if (kOnlyMarks) {
    if (call.out != nullptr) memset(call.out, kMark, call.count * kBytes[call.type]);
    return kSuccess;
  }
  if (std::is_null_pointer_v<Run>) return kInvalidUsage;
  queued.push_back({call.comm, call.stream, kind, std::move(run)});
  return depth > 0 ? kSuccess : end_group();
}

// Every rank's `bytes` at `from`, by rank.
std::vector<char> gather(Comm* comm, const void* from, size_t bytes) {
  size_t least = 0;
  uint64_t milliseconds = 0;
  for (std::ifstream delays(path_of("delay")); delays >> least >> milliseconds;) {
    if (bytes >= least) driver("fake_take_time", comm->device, milliseconds * 1'000'000);
  }
  std::vector<char> all(bytes * comm->ranks);
  for (int to = 0; to < comm->ranks; ++to) comm->put("c", to, from, bytes);
  for (int rank = 0; rank < comm->ranks; ++rank) comm->get("c", rank, all.data() + rank * bytes, bytes);
  return all;
}

// The memory stays, for kernels that still run and to recognise a stale handle.
int end(const char* function, Comm* comm) {
  if (const int code = check(function, comm); code != kSuccess) return code;
  note("%s rank=%d", function, comm->rank);
  comm->wait_for_device();
  return comm->magic = 0, kSuccess;
}

}  // namespace

extern "C" {

// For the tests: the calls that move data, so far in this process, and the buffers that are registered.
long fakeNcclCalls() { return calls; }
long fakeNcclRegistered() { return registered; }

int ncclGetVersion(int* version) { return *version = VERSION, kSuccess; }
const char* ncclGetErrorString(int code) { return code == kUnhandledCudaError ? "fake cuda error" : "fake text"; }
const char* ncclGetLastError(Comm*) { return "the fake's last error"; }
int ncclGetUniqueId(UniqueId* id) {
  static std::atomic<int> made;
  note("ncclGetUniqueId");
  return snprintf(id->text, sizeof id->text, "nccl%d.%d.", getpid(), made++), kSuccess;
}
int ncclCommInitRankConfig(Comm** out, int ranks, UniqueId id, int rank, const int* config) {
  // Through the dynamic linker: this call must not end in Theseus, even if that stands first in the process.
  int version = 0;
  int (*const volatile get_version)(int*) = ncclGetVersion;
  get_version(&version);
  note("ncclCommInitRank rank=%d of %d itself=%d", rank, ranks, version == VERSION);
  failing_function = getenv("FAKE_NCCL_FAIL");
  if (const int code = outcome_of("ncclCommInitRank"); code != kSuccess) return code;
  if (!kOnlyMarks && current_device() < 0) return kSystemError;
  const bool blocking = kOnlyMarks || config == nullptr || config[4] != 0;
  Comm* const comm = *out = new Comm{kCommMagic, id.text, ranks, rank, current_device(), blocking};
  comm->arrive();
  set_up_at_end_of_group([comm] { comm->await_all(); });
  return blocking ? kSuccess : kInProgress;
}
int ncclCommInitRank(Comm** out, int ranks, UniqueId id, int rank) {
  return ncclCommInitRankConfig(out, ranks, id, rank, nullptr);
}
int ncclCommDestroy(Comm* comm) { return end(__func__, comm); }
int ncclCommAbort(Comm* comm) { return comm->aborted = true, end(__func__, comm); }
int ncclCommGetAsyncError(Comm* comm, int* error) {
  const int code = check(__func__, comm);
  if (code == kInvalidArgument) return code;
  if (comm->polls_left == 1) comm->on_done();
  if (comm->polls_left > 0) --comm->polls_left;
  return *error = comm->polls_left > 0 ? kInProgress : comm->used ? code : kSuccess, kSuccess;
}
int ncclCommRegister(Comm*, void* buffer, size_t, void** handle) { return ++registered, *handle = buffer, kSuccess; }
int ncclCommDeregister(Comm*, void*) { return --registered, kSuccess; }
int ncclGroupStart() { return note("ncclGroupStart"), ++depth, kSuccess; }
int ncclGroupEnd() { return note("ncclGroupEnd"), --depth > 0 ? kSuccess : end_group(); }

int ncclRedOpCreatePreMulSum(int* op, const float* scalar, int type, int on_host, Comm* comm) {
  *op = kFirstUserOp + static_cast<int>(comm->factors.size());
  comm->factors.emplace_back(on_host ? nullptr : scalar, on_host ? *scalar : 0);
  return type == kFloat ? kSuccess : kInvalidArgument;
}
int ncclRedOpDestroy(int, Comm*) { return kSuccess; }

int ncclAllReduce(const float* in, float* out, size_t count, int type, int op, Comm* comm, void* stream) {
  if (!kOnlyMarks && (type != kFloat || (op != 0 && op < kFirstUserOp))) return kInvalidArgument;
  const auto [at, value] =
      op < kFirstUserOp ? std::pair<const float*, float>(nullptr, 1) : comm->factors.at(op - kFirstUserOp);
  return add({__func__, out, count, type, op, comm, stream}, 'c', [=, at = at, value = value] {
    std::vector<float> own(in, in + count);
    for (float& each : own) each *= at != nullptr ? *at : value;
    const std::vector<char> all = gather(comm, own.data(), count * sizeof(float));
    const float* const values = reinterpret_cast<const float*>(all.data());
    for (size_t i = 0; i < count * comm->ranks; ++i) out[i % count] = values[i] + (i < count ? 0 : out[i % count]);
  });
}
int ncclAllGather(const void* in, void* out, size_t count, int type, Comm* comm, void* stream) {
  const size_t bytes = count * kBytes[type];
  return add({__func__, out, count, type, 0, comm, stream}, 'c',
             [=] { memcpy(out, gather(comm, in, bytes).data(), bytes * comm->ranks); });
}
int ncclBroadcast(const void* in, void* out, size_t count, int type, int root, Comm* comm, void* stream) {
  const size_t bytes = count * kBytes[type];
  return add({__func__, out, count, type, root, comm, stream}, 'c',
             [=] { memcpy(out, gather(comm, comm->rank == root ? in : out, bytes).data() + root * bytes, bytes); });
}
int ncclSend(const void* in, size_t count, int type, int peer, Comm* comm, void* stream) {
  return add({__func__, nullptr, count, type, peer, comm, stream}, 's',
             [=] { comm->put("p", peer, in, count * kBytes[type]); });
}
int ncclRecv(void* out, size_t count, int type, int peer, Comm* comm, void* stream) {
  return add({__func__, out, count, type, peer, comm, stream}, 'r',
             [=] { comm->get("p", peer, out, count * kBytes[type]); });
}

// The release of the emulated machine is older, and so has none of the functions that only mark and record.
#if VERSION >= 23000
int ncclReduce(const void*, void* out, size_t count, int type, int op, int root, Comm* comm, void* stream) {
  return add({__func__, out, count, type, 10 * op + root, comm, stream});
}
int ncclReduceScatter(const void*, void* out, size_t count, int type, int op, Comm* comm, void* stream) {
  return add({__func__, out, count, type, op, comm, stream});
}
int ncclAlltoAll(const void*, void* out, size_t count, int type, Comm* comm, void* stream) {
  return add({__func__, out, count, type, 0, comm, stream});
}
int ncclGather(const void*, void* out, size_t count, int type, int root, Comm* comm, void* stream) {
  return add({__func__, out, count, type, root, comm, stream});
}
int ncclScatter(const void*, void* out, size_t count, int type, int root, Comm* comm, void* stream) {
  return add({__func__, out, count, type, root, comm, stream});
}

int ncclMemAlloc(void** out, size_t bytes) {
  return note("ncclMemAlloc bytes=%zu", bytes), posix_memalign(out, 4096, bytes);
}
int ncclMemFree(void* memory) { return note("ncclMemFree"), free(memory), kSuccess; }
int ncclCommWindowRegister(Comm* comm, void* memory, size_t bytes, Window** out, int flags) {
  CHECK(comm);
  note("ncclCommWindowRegister rank=%d bytes=%zu flags=%d", comm->rank, bytes, flags);
  return set_up_at_end_of_group([=] { *out = new Window{kWindowMagic, memory}; });
}
int ncclCommWindowDeregister(Comm* comm, Window* window) {
  CHECK(comm);
  CHECK(window);
  return note("ncclCommWindowDeregister rank=%d", comm->rank), window->magic = 0, kSuccess;
}
int ncclWinGetUserPtr(Comm* comm, Window* window, void** out) {
  CHECK(comm);
  CHECK(window);
  return *out = window->memory, kSuccess;
}
int ncclPutSignal(const void*, size_t count, int type, int peer, Window* window, size_t offset, int signal, int context,
                  unsigned flags, Comm* comm, void* stream) {
  CHECK(comm);
  CHECK(window);
  note("ncclPutSignal rank=%d count=%zu type=%d peer=%d offset=%zu signal=%d context=%d flags=%u stream=%zu",
       comm->rank, count, type, peer, offset, signal, context, flags, reinterpret_cast<size_t>(stream));
  return kSuccess;
}
int ncclSignal(int peer, int, int, unsigned, Comm* comm, void*) {
  CHECK(comm);
  return note("ncclSignal rank=%d peer=%d", comm->rank, peer), kSuccess;
}
int ncclWaitSignal(int count, const int (*signals)[4], Comm* comm, void*) {
  CHECK(comm);
  for (int i = 0; i < count; ++i) note("ncclWaitSignal rank=%d peer=%d", comm->rank, signals[i][1]);
  return kSuccess;
}
int ncclDevCommCreate(Comm* comm, const void*, int* out) {
  CHECK(comm);
  return note("ncclDevCommCreate rank=%d", comm->rank), *out = kMark, kSuccess;
}
int ncclDevCommDestroy(Comm* comm, const int* made) {
  CHECK(comm);
  return note("ncclDevCommDestroy rank=%d its=%d", comm->rank, *made == kMark), kSuccess;
}
int ncclGetPeerDevicePointer(Window* window, size_t offset, int peer, void** out) {
  CHECK(window);
  return *out = static_cast<char*>(window->memory) + offset + peer, kSuccess;
}
struct Team {
  int ranks, rank, stride;
};
int ncclLsaBarrierCreateRequirement(Team team, int barriers, void*, void*) {
  return note("ncclLsaBarrierCreateRequirement ranks=%d barriers=%d", team.ranks, barriers), kSuccess;
}
Team ncclTeamLsa(Comm* comm) { return check(__func__, comm) == kSuccess ? Team{comm->ranks, comm->rank, 1} : Team{}; }
#endif

}  // extern "C"
