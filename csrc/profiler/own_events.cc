// Contexts and handles are numbers, not pointers. That needs no allocation, and under PXN a proxy thread gets those of
// another process. No function fails, since the job must not depend on its profiler.
#include "profiler/own_events.h"

#include <sys/prctl.h>
#include <unistd.h>

#include <bit>
#include <type_traits>
#include <utility>

#include "drivers/nccl/one_rank_guard.h"
#include "drivers/nccl/pat_guard.h"
#include "drivers/nccl/plugin_library.h"
#include "drivers/nccl/stamp_guard.h"
#include "profiler/chain.h"
#include "profiler/event_mask.h"
#include "profiler/watcher.h"

namespace theseus::profiler {
namespace {

constexpr const char* kProfilerName = "Theseus";
constexpr int kMostRanks = 1 << 17;

// `hash` finds the communicator in another process. It is odd, as NCCL takes a null context for none.
struct Context {
  uint64_t slot : 12;
  uint64_t hash : 52;
};
constexpr uint64_t short_hash(uint64_t hash) { return hash >> 12 | 1; }

// Relayed: an operation that this proxy runs for a rank of another process, which is no wait of its own rank.
enum Role : uint8_t { kCall, kOperation, kRelayed, kStep };
struct Handle {
  uint64_t role : 2;
  uint64_t slot : 12;
  uint64_t link : 18;  // of a call and its channels: its ticket plus 1, if it is timed
  uint64_t request : 32;
};
static_assert(kSlots == 1 << 12 && 2 * kMostRanks == 1 << 18 && KernelTimes::kTickets < 1 << 18);

std::atomic<int> own_pid{0};
thread_local int root_in_group = -1;  // of the last Broadcast

Watched* watched_in(uint32_t slot) { return watched_by_slot[slot].load(std::memory_order_acquire); }

Watched* watched_of(void* context) {
  return context == nullptr ? nullptr : watched_in(std::bit_cast<Context>(context).slot);
}

Link* link_of(Handle handle) {
  const Watched* const watched = watched_in(handle.slot);
  return watched == nullptr ? nullptr : watched->link(handle.link);
}

// kSlots: this process has no rank of that communicator.
uint32_t slot_of_foreign(Context context) {
  static std::atomic<uint32_t> last{0};
  for (uint32_t tried = 0, slot = last; tried < kSlots; ++tried, slot = (slot + 1) % kSlots) {
    const Watched* const watched = watched_in(slot);
    if (watched != nullptr && short_hash(watched->identity().hash) == context.hash) return last = slot;
  }
  return kSlots;
}

void* start_operation(void* context, void* parent, const ProxyOperationEvent& event) {
  if (context == nullptr) return nullptr;
  const bool own = event.pid == own_pid.load(std::memory_order_relaxed);
  const uint32_t slot = own ? std::bit_cast<Context>(context).slot : slot_of_foreign(std::bit_cast<Context>(context));
  Watched* const watched = slot < kSlots ? watched_in(slot) : nullptr;
  const uint32_t link = Watched::index_of(event.peer, event.sends != 0);
  if (watched == nullptr || watched->open_link(link) == nullptr) return nullptr;
  return std::bit_cast<void*>(Handle{own ? kOperation : kRelayed, slot, link, std::bit_cast<Handle>(parent).request});
}

void* start_step(void* parent) {
  Handle handle = std::bit_cast<Handle>(parent);
  const int quota = step_quota.load(std::memory_order_relaxed);
  if (quota <= 0 || handle.link % 2 == 0) return nullptr;  // only sends are timed
  step_quota.store(quota - 1, std::memory_order_relaxed);
  handle.role = kStep;
  return std::bit_cast<void*>(handle);
}

// A call in a graph is no request: NCCL may report its launches only on some ranks.
Handle enter_call(Watched& watched, const CollectiveCallEvent& call) {
  if (call.function != nullptr && std::string_view(call.function) == "Broadcast") {
    // NCCL fuses the Broadcasts of several roots into work that it may count only on the GPU.
    const int before = std::exchange(root_in_group, call.root);
    if (before >= 0 && before != call.root) EventMask::instance().stop_timing();
  }
  if (call.captured) EventMask::instance().capture();
  return {kCall, 0, 0, call.captured ? 0 : watched.enter_collective(call.function, call.type, call.count)};
}

template <class Task>
Handle launch_call(Watched& watched, const Task& task, uint32_t request) {
  const bool was_paused = std::is_same_v<Task, TransferEvent> && nccl::stamps_need_guard(watched.identity().version);
  if (EventMask::instance().times_kernels() && !was_paused)
    return {kCall, 0, watched.launch(task.function, task.type, task.count, task.channels) + 1, request};
  watched.kernels().miss();
  return {kCall, 0, 0, request};
}

template <class AnyEvent>
Handle follow_call(Watched& watched, uint32_t slot, const AnyEvent& event) {
  const auto parent = std::bit_cast<Handle>(event.parent);
  switch (static_cast<uint64_t>(event.kind)) {
    case kGroupCall:
      if (event.group.captured) EventMask::instance().capture();
      root_in_group = -1;
      return {};
    case kCollectiveCall: return enter_call(watched, event.call);
    case kGroup:
      EventMask::instance().count_launch(now_ns());
      watched.kernels().begin_launch();
      return {kCall, 1, 0, 0};  // NCCL 2.27 tells of no call in a group whose handle is null
    case kCollective: {
      // Version 4 has no event for the call itself, and does not tell a graph's apart.
      const CollectiveEvent& task = event.collective;
      constexpr bool kEnters = std::is_same_v<AnyEvent, Event4>;
      return launch_call(watched, task,
                         kEnters ? watched.enter_collective(task.function, task.type, task.count)
                                 : static_cast<uint32_t>(parent.request));
    }
    case kTransfer:
      EventMask::instance().note_transfer();
      watched.enter_transfer(event.transfer.function, event.transfer.type, event.transfer.count, event.transfer.peer);
      return launch_call(watched, event.transfer, 0);
    case kKernelChannel:
      if (parent.link == 0) return {};
      watched.kernels().start_channel(parent.link - 1, event.kernel.stamp);
      return {kCall, slot, parent.link, 0};
    default: return {};
  }
}

template <class AnyEvent>
[[gnu::noinline]] void* start_call(void* context, const AnyEvent& event) {
  Watched* const watched = watched_of(context);
  if (watched == nullptr) return nullptr;
  return std::bit_cast<void*>(follow_call(*watched, std::bit_cast<Context>(context).slot, event));
}

// For each communicator, a thread of NCCL does nothing but look for stamps, with sleeps of 10 us. The last 64 keep
// their values, so it may sleep longer, and an overwritten one errs by no more than the sleep. A site's profiler may
// want its events at once. In a release that needs the guard, it is the thread that also drives the network.
void relax_polling(int release) {
  constexpr uint64_t kTimerSlackNs = 1'000'000;
  thread_local bool is_decided = false;
  if (std::exchange(is_decided, true) || Chain::in_use != nullptr || nccl::stamps_need_guard(release)) return;
  prctl(PR_SET_TIMERSLACK, kTimerSlackNs);
}

[[gnu::noinline]] void stop_channel(Handle handle, uint64_t stamp) {
  Watched* const watched = watched_in(handle.slot);
  if (watched == nullptr) return;
  relax_polling(watched->identity().version);
  watched->kernels().stop_channel(handle.link - 1, stamp, now_ns());
}

template <class AnyEvent>
Code start_event(void* context, void** handle, const AnyEvent* event) {
  *handle = event->kind == kProxyStep        ? start_step(event->parent)
            : event->kind == kProxyOperation ? start_operation(context, event->parent, event->operation)
                                             : start_call(context, *event);
  return {};
}

template <class State>
Code record_state(void* opaque, int state, const State* step) {
  const auto handle = std::bit_cast<Handle>(opaque);
  if (state == kStepOnNetwork && handle.role == kStep) {
    if (Link* const link = link_of(handle)) link->steps.post(step->bytes);
  } else if (state == kOperationRuns && handle.role == kOperation) {
    if (Link* const link = link_of(handle)) {
      link->request.store(handle.request, std::memory_order_relaxed);
      link->begun.fetch_add(1, std::memory_order_release);
    }
  } else if (state == kKernelChannelStops) {
    stop_channel(handle, step->bytes);
  }
  return {};
}

Code stop_event(void* opaque) {
  const auto handle = std::bit_cast<Handle>(opaque);
  Link* const link = handle.role == kCall ? nullptr : link_of(handle);
  if (link == nullptr) return {};
  if (handle.role == kStep) link->steps.complete();
  if (handle.role == kOperation) link->ended.fetch_add(1, std::memory_order_release);
  if (handle.role == kRelayed) link->relayed.fetch_add(1, std::memory_order_relaxed);
  return {};
}

Code init_any(void** context, uint64_t hash, int* mask, const char* name, int hosts, int ranks, int rank, void* log,
              int release) {
  const int version = nccl::unguarded_version(log);
  nccl::guard_pat_by_environment(version);
  if (ranks == 1) nccl::warn_of_one_rank_fault(version);
  own_pid = getpid();
  const Identity identity{hash, name == nullptr ? "" : name, hosts, ranks, rank, release};
  const std::optional<uint32_t> slot = ranks <= kMostRanks ? watch(identity, mask) : std::nullopt;
  *context = slot ? std::bit_cast<void*>(Context{*slot, short_hash(hash)}) : nullptr;
  return {};
}

Code init_5(void** context, uint64_t hash, int* mask, const char* name, int hosts, int ranks, int rank, void* log) {
  return init_any(context, hash, mask, name, hosts, ranks, rank, log, nccl::version_at(log));
}

// It tells of no capture, so kernels are timed only where the guard does.
Code init_4(void** context, int* mask, const char* name, uint64_t hash, int hosts, int ranks, int rank, void* log) {
  const int release = nccl::version_at(log);
  return init_any(context, hash, mask, name, hosts, ranks, rank, log, nccl::stamps_need_guard(release) ? release : 0);
}

Code init_8(void** context, uint64_t hash, int* mask, const char* name, int hosts, int ranks, int rank, void* log,
            void* /*options*/) {
  return init_5(context, hash, mask, name, hosts, ranks, rank, log);
}

Code stop_8(void* handle, const Event8* /*event*/) { return stop_event(handle); }

Code finalize_context(void* context) {
  if (context != nullptr) unwatch(std::bit_cast<Context>(context).slot);
  return {};
}

}  // namespace

constinit const Plugin4 kOwnPlugin4{kProfilerName, init_4, start_event, stop_event, record_state, finalize_context};
constinit const Plugin5 kOwnPlugin5{kProfilerName, init_5, start_event, stop_event, record_state, finalize_context};
constinit const Plugin8 kOwnPlugin8{kProfilerName, init_8, start_event, stop_8, record_state, finalize_context};

}  // namespace theseus::profiler
