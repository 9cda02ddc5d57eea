// The emulator's streams, events, modules, and the work that goes on streams.
#include <algorithm>
#include <cstring>
#include <string>
#include <thread>
#include <utility>

#include "base/clock.h"
#include "base/os/fork.h"
#include "drivers/cuda/emu/emu.h"
#include "drivers/cuda/emu/emu_block.h"

namespace theseus::cuda {
namespace {

constexpr int kBlocksOfAMultiprocessor = 2;

struct Parameters {
  alignas(64) unsigned char bytes[kMaxParameterBytes];
};

Status no_capture() { return Status::usage("an external record or wait needs a stream that is being captured"); }

}  // namespace

std::shared_ptr<EmuStream> Emulator::new_stream(int device, bool blocking) {
  auto stream = std::make_shared<EmuStream>(device, blocking, [this, device] {
    const auto delay = faults_.delay(device);
    if (delay.count() > 0) std::this_thread::sleep_for(delay);
    sleep_at_random(device);
  });
  stream->start(threads_);
  return stream;
}

void Emulator::sleep_at_random(int device) { std::this_thread::sleep_for(faults_.random_delay(device)); }

Result<std::shared_ptr<EmuStream>> Emulator::find(int device, Stream stream) {
  THESEUS_TRY(check(device));
  std::lock_guard lock(mutex_);
  if (stream == nullptr || stream == legacy_stream()) return null_streams_[device];
  if (stream == per_thread_stream()) return stream_of_thread(device);
  const auto found = streams_.find(stream);
  if (found == streams_.end()) return Status::argument("not a stream of the emulator, or destroyed before");
  if (found->second->device() != device) {
    return Status::argument("the stream belongs to device " + std::to_string(found->second->device()) + ", not to " +
                            std::to_string(device));
  }
  return found->second;
}

// The caller holds the lock.
std::shared_ptr<EmuStream> Emulator::stream_of_thread(int device) {
  std::shared_ptr<EmuStream>& stream = thread_streams_[{std::this_thread::get_id(), device}];
  if (stream == nullptr) stream = new_stream(device, /*blocking=*/true);
  return stream;
}

Result<std::shared_ptr<Emulator::TimedEvent>> Emulator::find(Event event) {
  THESEUS_TRY(check_not_forked());
  std::lock_guard lock(mutex_);
  const auto found = events_.find(event);
  if (found == events_.end()) return Status::argument("not an event of the emulator, or destroyed before");
  return found->second;
}

std::vector<std::shared_ptr<EmuStream>> Emulator::streams_of(int device) {
  std::lock_guard lock(mutex_);
  std::vector<std::shared_ptr<EmuStream>> result{null_streams_[device]};
  for (const auto& [handle, stream] : streams_)
    if (stream->device() == device) result.push_back(stream);
  for (const auto& [thread, stream] : thread_streams_)
    if (stream->device() == device) result.push_back(stream);
  return result;
}

Status Emulator::submit(const std::shared_ptr<EmuStream>& on, EmuWork work, Holds holds) {
  EmuContext& context = contexts_[static_cast<size_t>(on->device())];
  const std::lock_guard in_order(context.submitting);
  const std::shared_ptr<EmuStream>& legacy = null_streams_[static_cast<size_t>(on->device())];
  const auto after = [&on](const std::shared_ptr<EmuStream>& other) {
    if (const uint64_t mark = other->mark(); mark > 0) on->submit([other, mark] { other->wait_for(mark); });
  };
  if (on == legacy) {
    for (const auto& stream : streams_of(on->device())) {
      if (!stream->blocking()) continue;
      THESEUS_TRY(stream->refuse_capture_of("make the default stream wait for"));
      after(stream);
    }
  } else if (on->blocking() && on->graph() == nullptr) {
    after(legacy);
  }
  if (!faults_.one_queue() || holds == Holds::Nothing || on->graph() != nullptr) {
    on->submit(std::move(work));
    return {};
  }
  on->submit([&context, ticket = context.take_ticket(), holds, work = std::move(work)] {
    context.await_turn(ticket);
    if (holds == Holds::UntilStart) context.end_turn();
    work();
    if (holds == Holds::UntilEnd) context.end_turn();
  });
  return {};
}

// --- streams

Result<Stream> Emulator::create_stream(int device, Priority) { return add_stream(device, /*blocking=*/false); }

Result<Stream> Emulator::create_blocking_stream(int device) { return add_stream(device, /*blocking=*/true); }

Result<Stream> Emulator::add_stream(int device, bool blocking) {
  THESEUS_TRY(check(device));
  std::shared_ptr<EmuStream> stream = new_stream(device, blocking);
  const auto handle = reinterpret_cast<Stream>(stream.get());
  std::lock_guard lock(mutex_);
  streams_.emplace(handle, std::move(stream));
  return handle;
}

Status Emulator::destroy_stream(int device, Stream stream) {
  if (stream == nullptr || stream == legacy_stream() || stream == per_thread_stream())
    return Status::argument("a default stream cannot be destroyed");
  Result<std::shared_ptr<EmuStream>> found = find(device, stream);
  if (!found) return found.status();
  (*found)->close();
  std::lock_guard lock(mutex_);
  streams_.erase(stream);
  std::erase_if(closing_, [](const auto& other) { return other.expired(); });
  closing_.push_back(*found);
  return {};
}

Status Emulator::synchronize(int device, Stream stream) {
  Result<std::shared_ptr<EmuStream>> found = find(device, stream);
  if (!found) return found.status();
  THESEUS_TRY((*found)->synchronize());
  return check_device(device);  // a kernel may have crashed meanwhile
}

Result<bool> Emulator::query(int device, Stream stream) {
  Result<std::shared_ptr<EmuStream>> found = find(device, stream);
  if (!found) return found.status();
  return (*found)->query();
}

Status Emulator::set_partition(int device, Stream stream, int multiprocessors) {
  const Result<std::shared_ptr<EmuStream>> found = find(device, stream);
  if (found.ok()) (*found)->set_partition(multiprocessors);
  return found.status();
}

Result<int> Emulator::partition(int device, Stream stream) {
  const Result<std::shared_ptr<EmuStream>> found = find(device, stream);
  if (!found.ok()) return found.status();
  return (*found)->partition();
}

Result<Capture> Emulator::capture(int device, Stream stream) {
  Result<std::shared_ptr<EmuStream>> found = find(device, stream);
  if (!found) return found.status();
  const std::shared_ptr<EmuGraph> graph = (*found)->graph();
  if (graph == nullptr) return Capture{};
  return Capture{graph->valid() ? Capture::State::Active : Capture::State::Invalidated, graph->id()};
}

Status Emulator::begin_capture(int device, Stream stream) {
  Result<std::shared_ptr<EmuStream>> found = find(device, stream);
  if (!found) return found.status();
  if (stream == nullptr || stream == legacy_stream()) return Status::usage("the default stream cannot be captured");
  return (*found)->join_capture(std::make_shared<EmuGraph>(next_capture_.fetch_add(1), found->get()));
}

Result<std::shared_ptr<EmuGraph>> Emulator::end_capture(int device, Stream stream) {
  Result<std::shared_ptr<EmuStream>> found = find(device, stream);
  if (!found) return found.status();
  const std::shared_ptr<EmuGraph> graph = (*found)->graph();
  if (graph == nullptr || graph->origin() != found->get()) return Status::usage("no capture began on this stream");
  const bool joined = graph->ends_in((*found)->last_nodes());
  graph->end_capture();
  for (int each = 0; each < options_.devices; ++each)
    for (const auto& member : streams_of(each))
      if (member->graph() == graph) member->leave_capture();
  if (!graph->valid()) return Status::usage("the capture is invalid: a call was made that a capture does not allow");
  if (!joined) return Status::usage("the capture is invalid: its first stream does not wait for all the others");
  return graph;
}

Status Emulator::replay(int device, const std::shared_ptr<EmuGraph>& graph, Stream stream) {
  Result<std::shared_ptr<EmuStream>> found = find(device, stream);
  if (!found) return found.status();
  THESEUS_TRY((*found)->refuse_capture_of("launch a graph on"));
  sleep_at_random(device);
  return submit(*found, graph->launch(threads_));
}

bool Emulator::spoil_captures() {
  bool any = false;
  for (int device = 0; device < options_.devices; ++device)
    for (const auto& stream : streams_of(device)) any |= !stream->refuse_capture_of("use").ok();
  return any;
}

// --- events

Result<Event> Emulator::create_event(int device, bool timing) {
  THESEUS_TRY(check(device));
  auto event = std::make_shared<TimedEvent>();
  event->device = device;
  event->timing = timing;
  const auto handle = reinterpret_cast<Event>(event.get());
  std::lock_guard lock(mutex_);
  events_.emplace(handle, std::move(event));
  return handle;
}

Status Emulator::destroy_event(int device, Event event) {
  THESEUS_TRY(check(device));
  std::lock_guard lock(mutex_);
  if (events_.erase(event) == 0) return Status::argument("not an event of the emulator, or destroyed before");
  return {};
}

Status Emulator::record(int device, Event event, Stream stream, Edge edge) {
  Result<std::shared_ptr<TimedEvent>> found = find(event);
  if (!found) return found.status();
  Result<std::shared_ptr<EmuStream>> on = find(device, stream);
  if (!on) return on.status();
  if ((*found)->device != device) {
    return Status::argument("the event belongs to device " + std::to_string((*found)->device) + ", the stream to " +
                            std::to_string(device));
  }
  const auto new_record = [event = *found, clock = options_.event_clock]() -> EmuWork {
    return [event, clock, record = event->event.record()] {
      event->event.reach(record, clock != nullptr ? clock(event->device) : now_ns());
    };
  };
  const std::shared_ptr<EmuGraph> graph = (*on)->graph();
  if (graph == nullptr) return edge == Edge::Plain ? submit(*on, new_record(), Holds::Nothing) : no_capture();
  if (edge == Edge::External) {
    (*on)->add_node(new_record);
  } else {
    (*found)->event.capture(graph, (*on)->last_nodes());
  }
  return {};
}

Status Emulator::wait(int device, Stream stream, Event event, Edge edge) {
  Result<std::shared_ptr<TimedEvent>> found = find(event);
  if (!found) return found.status();
  Result<std::shared_ptr<EmuStream>> on = find(device, stream);
  if (!on) return on.status();
  const auto new_wait = [event = *found]() -> EmuWork {
    return [event, record = event->event.last().record] { event->event.wait_for(record); };
  };
  if (edge == Edge::External) {
    if ((*on)->graph() == nullptr) return no_capture();
    (*on)->add_node(new_wait);
    return {};
  }
  const EmuEvent::Last last = (*found)->event.last();
  if (last.graph != nullptr) return (*on)->join_capture(last.graph, last.nodes);
  if (last.captured) return Status::usage("cannot wait for an event that was recorded under a capture that is over");
  if (last.record == 0) return {};
  THESEUS_TRY((*on)->refuse_capture_of("wait for an event from outside the capture on"));
  return submit(*on, new_wait(), options_.waits_hold_queue ? Holds::UntilEnd : Holds::Nothing);
}

// The host cannot ask for an event that stands for nodes of a graph. Trying it spoils the capture.
Result<EmuEvent::Last> Emulator::last_record(int device, Event event, const char* call) {
  THESEUS_TRY(check(device));
  Result<std::shared_ptr<TimedEvent>> found = find(event);
  if (!found) return found.status();
  EmuEvent::Last last = (*found)->event.last();
  if (!last.captured) return last;
  if (last.graph != nullptr) last.graph->invalidate();
  return Status::usage(std::string("cannot ") + call + " an event that was recorded under capture");
}

Status Emulator::synchronize(int device, Event event) {
  const Result<EmuEvent::Last> last = last_record(device, event, "wait for");
  if (!last) return last.status();
  Result<std::shared_ptr<TimedEvent>> found = find(event);
  if (!found) return found.status();
  (*found)->event.wait_for(last->record);
  return check_device(device);
}

Result<bool> Emulator::query(int device, Event event) {
  const Result<EmuEvent::Last> last = last_record(device, event, "query");
  if (!last) return last.status();
  return last->reached;
}

Result<float> Emulator::elapsed(int device, Event from, Event to) {
  THESEUS_TRY(check(device));
  Result<std::shared_ptr<TimedEvent>> first = find(from);
  if (!first) return first.status();
  Result<std::shared_ptr<TimedEvent>> second = find(to);
  if (!second) return second.status();
  const EmuEvent::Last begin = (*first)->event.last();
  const EmuEvent::Last end = (*second)->event.last();
  if (!(*first)->timing || !(*second)->timing) return Status::usage("an event without timing has no time");
  if (begin.record == 0 || end.record == 0 || !begin.reached || !end.reached)
    return Status::usage("an event that was not recorded, or not reached yet, has no time");
  return static_cast<float>(static_cast<double>(end.reached_ns) - static_cast<double>(begin.reached_ns)) / 1e6F;
}

// --- work

// A GPU's copy engine does not tear aligned words, so the host may read and write flags that running kernels poll.
static void copy_memory(void* to, const void* from, size_t bytes) {
  constexpr size_t kLargestFlagCopy = 32 << 10;
  const auto target = reinterpret_cast<uintptr_t>(to), source = reinterpret_cast<uintptr_t>(from);
  const bool overlap = target < source + bytes && source < target + bytes;
  if (bytes > kLargestFlagCopy || overlap || (target | source | bytes) % sizeof(uint64_t) != 0) {
    std::memmove(to, from, bytes);
    return;
  }
  for (size_t word = 0; word < bytes / sizeof(uint64_t); ++word) {
    const uint64_t value = __atomic_load_n(static_cast<const uint64_t*>(from) + word, __ATOMIC_ACQUIRE);
    __atomic_store_n(static_cast<uint64_t*>(to) + word, value, __ATOMIC_RELEASE);
  }
}

Status Emulator::copy(int device, void* to, const void* from, size_t bytes, Stream stream) {
  Result<std::shared_ptr<EmuStream>> on = find(device, stream);
  if (!on) return on.status();
  THESEUS_TRY(memory_.check_range(to, bytes));
  THESEUS_TRY(memory_.check_range(from, bytes));
  THESEUS_TRY(submit(*on, [to, from, bytes] { copy_memory(to, from, bytes); }));
  const bool pageable =
      memory_.find(to).kind == PointerKind::Unregistered || memory_.find(from).kind == PointerKind::Unregistered;
  // The caller may free memory that is not pinned as soon as this returns.
  return pageable && (*on)->graph() == nullptr ? (*on)->synchronize() : Status();
}

Status Emulator::fill(int device, void* memory, uint8_t value, size_t bytes, Stream stream) {
  Result<std::shared_ptr<EmuStream>> on = find(device, stream);
  if (!on) return on.status();
  if (memory_.find(memory).kind == PointerKind::Unregistered)
    return Status::argument("cannot fill ordinary host memory on a device");
  THESEUS_TRY(memory_.check_range(memory, bytes));
  return submit(*on, [this, memory, value, bytes] { memory_.fill(memory, value, bytes); });
}

Status Emulator::call_host(int device, Stream stream, void (*call)(void*), void* argument) {
  return enqueue(device, stream, [call, argument] { call(argument); });
}

Status Emulator::enqueue(int device, Stream stream, EmuWork work) {
  Result<std::shared_ptr<EmuStream>> on = find(device, stream);
  if (!on) return on.status();
  return submit(*on, std::move(work));
}

Status Emulator::check_launch(const EmuFunction& function, const Launch& launch) const {
  const std::string name = "cannot launch kernel '" + function.name + "': ";
  if (launch.grid == 0 || launch.block == 0) return Status::argument(name + "its grid is empty");
  if (launch.block > static_cast<uint32_t>(options_.max_threads)) {
    return Status::argument(name + std::to_string(launch.block) + " threads a TB, the device has " +
                            std::to_string(options_.max_threads) + " (THESEUS_EMU_THREADS)");
  }
  if (launch.shared_bytes > 1 << 16) return Status::argument(name + "too much shared memory");
  if (launch.parameter_bytes != function.parameter_bytes || launch.parameter_bytes > kMaxParameterBytes) {
    return Status::argument(name + std::to_string(launch.parameter_bytes) + " bytes of parameters, it takes " +
                            std::to_string(function.parameter_bytes));
  }
  return {};
}

Status Emulator::launch(int device, const Launch& launch) {
  Result<std::shared_ptr<EmuStream>> on = find(device, launch.stream);
  if (!on) return on.status();
  Result<std::shared_ptr<const EmuFunction>> found = find(device, launch.function);
  if (!found) return found.status();
  THESEUS_TRY(check_launch(**found, launch));
  faults_.note_grid(launch.grid);
  if (faults_.takes_launch()) return cuda_error("the launch of kernel '" + (*found)->name + "' failed");
  if (faults_.takes_crash(device)) {
    return submit(*on,
                  [this, device] { contexts_[device].fail("a kernel crashed on device " + std::to_string(device)); });
  }
  auto parameters = std::make_shared<Parameters>();
  std::memcpy(parameters->bytes, launch.parameters, launch.parameter_bytes);
  sleep_at_random(device);
  return submit(*on, [this, device, function = *found, parameters, launch, partition = (*on)->partition()] {
    run_kernel(device, launch, *function, parameters->bytes, partition);
  });
}

void Emulator::run_kernel(int device, const Launch& launch, const EmuFunction& function, const void* parameters,
                          int partition) {
  EmuContext& context = contexts_[static_cast<size_t>(device)];
  if (options_.strict && !context.claim(launch.state)) {
    return context.fail("kernel '" + function.name + "' started on device " + std::to_string(device) +
                        " while another one with the same state was running");
  }
  EmuRoom& room = rooms_[static_cast<size_t>(device)];
  room.enter(launch.grid);
  run_grid(threads_,
           {function.entry, parameters, launch.grid, launch.block, launch.shared_bytes,
            [this, device] { sleep_at_random(device); }, static_cast<uint32_t>(partition * kBlocksOfAMultiprocessor)});
  room.leave(launch.grid);
  context.unclaim(launch.state);
}

// --- modules

Result<Module> Emulator::load(int device, const KernelImage& image) {
  THESEUS_TRY(check(device));
  const auto idle = await_idle_if_strict(device);
  Result<std::shared_ptr<EmuModule>> module = EmuModule::load(device, image);
  if (!module) return module.status();
  const auto handle = reinterpret_cast<Module>(module->get());
  std::lock_guard lock(mutex_);
  modules_.emplace(handle, std::move(*module));
  return handle;
}

Status Emulator::unload(int device, Module module) {
  THESEUS_TRY(check(device));
  const auto idle = await_idle_if_strict(device);
  std::lock_guard lock(mutex_);
  const auto found = modules_.find(module);
  if (found == modules_.end()) return Status::argument("not a module of the emulator, or unloaded before");
  std::erase_if(functions_, [&](const auto& entry) { return entry.second->module == found->second; });
  modules_.erase(found);
  return {};
}

Result<Function> Emulator::function(int device, Module module, const std::string& name) {
  THESEUS_TRY(check(device));
  std::lock_guard lock(mutex_);
  const auto loaded = modules_.find(module);
  if (loaded == modules_.end()) return Status::argument("not a module of the emulator, or unloaded before");
  for (const auto& [handle, known] : functions_)
    if (known->module == loaded->second && known->name == name) return handle;
  Result<EmuFunction> found = EmuModule::find(loaded->second, name);
  if (!found) return found.status();
  auto function = std::make_shared<const EmuFunction>(std::move(*found));
  const auto handle = reinterpret_cast<Function>(const_cast<EmuFunction*>(function.get()));
  functions_.emplace(handle, std::move(function));
  return handle;
}

Result<std::shared_ptr<const EmuFunction>> Emulator::find(int device, Function function) {
  THESEUS_TRY(check(device));
  std::lock_guard lock(mutex_);
  const auto found = functions_.find(function);
  if (found == functions_.end()) return Status::argument("not a function of the emulator, or its module was unloaded");
  if (found->second->device != device) {
    return Status::argument("kernel '" + found->second->name + "' is loaded on device " +
                            std::to_string(found->second->device) + ", not on " + std::to_string(device));
  }
  return found->second;
}

Result<FunctionInfo> Emulator::function_info(int device, Function function) {
  if (Result<std::shared_ptr<const EmuFunction>> found = find(device, function); !found) return found.status();
  return FunctionInfo{0, 0, 0, options_.max_threads};
}

Status Emulator::set_dynamic_shared(int device, Function function, int bytes) {
  if (Result<std::shared_ptr<const EmuFunction>> found = find(device, function); !found) return found.status();
  if (bytes < 0 || bytes > 1 << 16)
    return Status::argument("a TB cannot have " + std::to_string(bytes) + " bytes of shared memory");
  return {};
}

Result<int> Emulator::occupancy(int device, Function function, int block, size_t shared_bytes) {
  if (Result<std::shared_ptr<const EmuFunction>> found = find(device, function); !found) return found.status();
  if (block < 1 || block > options_.max_threads || shared_bytes > 1 << 16) return 0;
  return kBlocksOfAMultiprocessor;
}

}  // namespace theseus::cuda
