// The emulator: devices in host memory, streams that are threads, kernels that g++ compiled. It shows whether what is
// asked of a driver is right, not how fast a GPU would do it.
//
// Where CUDA's documentation says that a call may wait or fail, the strict emulator's always does.
#pragma once

#include <atomic>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <unordered_map>
#include <utility>
#include <vector>

#include "drivers/cuda/api.h"
#include "drivers/cuda/emu/emu_compiler.h"
#include "drivers/cuda/emu/emu_context.h"
#include "drivers/cuda/emu/emu_faults.h"
#include "drivers/cuda/emu/emu_memory.h"
#include "drivers/cuda/emu/emu_module.h"
#include "drivers/cuda/emu/emu_room.h"
#include "drivers/cuda/emu/emu_stream.h"
#include "drivers/cuda/emu/emu_threads.h"

namespace theseus::cuda {

struct EmulatorOptions {
  int devices = 4;
  int max_threads = 2;                        // of a TB
  uint64_t memory_bytes = uint64_t{4} << 30;  // of each device
  std::string compiler;                       // empty: found on PATH
  std::string compiler_flags;
  // Calls that wait for the device (api.h) hold the context's lock meanwhile. A call on the watch thread, and two
  // running kernels with one Launch::state, fail the device. Only multiples of kExportBytes are exported.
  bool strict = true;
  bool one_queue = false;  // these three are the first state of faults()
  bool peer_access = true;
  uint64_t delay_seed = 0;
  // With one queue, a wait for an event holds it up even if no work follows on the waiting stream.
  bool waits_hold_queue = true;
  uint64_t (*event_clock)(int device) = nullptr;  // in nanoseconds; null: the host's

  // THESEUS_EMU_*.
  static EmulatorOptions from_settings();
};

class Emulator final : public Driver {
 public:
  explicit Emulator(EmulatorOptions options);
  // Waits for all work.
  ~Emulator() override;

  EmulatorFaults& faults() { return faults_; }
  // Lets so many TBs run at once on a device; 0, as it begins: any number.
  void limit_room(int device, uint64_t blocks) { rooms_[static_cast<size_t>(device)].limit(blocks); }

  // CUDA graphs, as a user of the library would make them. A stream that waits for an event recorded under a capture
  // joins it. end_capture() is for the stream that began; InvalidUsage where the capture was spoilt, or another
  // stream has work in it that this one does not wait for.
  Status begin_capture(int device, Stream stream);
  Result<std::shared_ptr<EmuGraph>> end_capture(int device, Stream stream);
  Status replay(int device, const std::shared_ptr<EmuGraph>& graph, Stream stream);
  // What CUDA does at a call that its thread's capture mode forbids. Returns whether any capture was under way.
  bool spoil_captures();
  // The bytes that are allocated on a device.
  uint64_t allocated_bytes(int device) { return memory_.used(device); }

  // Also as a user would make them: a stream that the legacy default stream waits for, and that waits for it
  // (cudaStreamCreate), and memory that host and devices share (cudaMallocManaged).
  Result<Stream> create_blocking_stream(int device);
  Result<void*> allocate_managed(int device, size_t bytes);
  // Makes a new stream one of a green context with so many multiprocessors.
  Status set_partition(int device, Stream stream, int multiprocessors);
  // Like call_host(), for work that owns its data. A graph keeps it, and runs it at each launch.
  Status enqueue(int device, Stream stream, EmuWork work);
  // Waits for all streams of a device, in the way that freeing memory does.
  Status synchronize_device(int device);

  bool emulated() const override { return true; }
  int device_count() const override { return options_.devices; }
  Result<DeviceInfo> device_info(int device) override;
  Result<int> current_device() override;
  Status set_current_device(int device) override;
  Status with_device(int device, const std::function<Status()>& work) override;
  Result<bool> can_access_peer(int device, int peer) override;
  Status enable_peer(int device, int peer) override;

  Result<void*> allocate(int device, size_t bytes) override;
  Status release(int device, void* memory) override;
  Result<void*> allocate_pinned(size_t bytes) override;
  Status release_pinned(void* memory) override;
  Status register_host(void* memory, size_t bytes) override;
  Status unregister_host(void* memory) override;
  Result<void*> device_address(int device, void* pinned) override;
  Result<PointerInfo> pointer_info(const void* pointer) override;

  Result<IpcHandle> export_memory(const void* pointer) override;
  Result<void*> import_memory(int device, const IpcHandle& handle) override;
  Status release_import(int device, void* base) override;
  Result<void*> allocate_mappable(int device, size_t bytes) override;
  Result<MappableExport> export_mappable(int device, const void* pointer) override;
  Result<void*> import_mappable(int device, const Fd& descriptor, size_t bytes) override;
  Result<Fd> export_dmabuf(int device, void* memory, size_t bytes) override;

  Result<Stream> create_stream(int device, Priority priority = Priority::Low) override;
  Status destroy_stream(int device, Stream stream) override;
  Status synchronize(int device, Stream stream) override;
  Result<bool> query(int device, Stream stream) override;
  Result<Capture> capture(int device, Stream stream) override;
  Result<int> partition(int device, Stream stream) override;

  Result<Event> create_event(int device, bool timing = false) override;
  Status destroy_event(int device, Event event) override;
  Status record(int device, Event event, Stream stream, Edge edge = Edge::Plain) override;
  Status wait(int device, Stream stream, Event event, Edge edge = Edge::Plain) override;
  Status synchronize(int device, Event event) override;
  Result<bool> query(int device, Event event) override;
  Result<float> elapsed(int device, Event from, Event to) override;

  Status copy(int device, void* to, const void* from, size_t bytes, Stream stream) override;
  Status fill(int device, void* memory, uint8_t value, size_t bytes, Stream stream) override;
  Status launch(int device, const Launch& launch) override;
  Status call_host(int device, Stream stream, void (*call)(void*), void* argument) override;

  Result<Module> load(int device, const KernelImage& image) override;
  Status unload(int device, Module module) override;
  Result<Function> function(int device, Module module, const std::string& name) override;
  Result<FunctionInfo> function_info(int device, Function function) override;
  Status set_dynamic_shared(int device, Function function, int bytes) override;
  Result<int> occupancy(int device, Function function, int block, size_t shared_bytes) override;

  Result<KernelCompiler*> compiler() override;

 private:
  struct TimedEvent {
    int device = 0;
    bool timing = false;
    EmuEvent event;
  };

  // How work holds up the one hardware queue: not at all, until it starts, or until it ends.
  enum class Holds { Nothing, UntilStart, UntilEnd };

  // Not forked, and a device that exists and has not failed.
  Status check_device(int device);
  // What every call in a context starts with: the same, behind the context's lock.
  Status check(int device);
  // The same for calls that name no device.
  Status check_current();
  // Returns the context's lock, held if the emulator is strict, once all work that was submitted is done.
  std::unique_lock<std::mutex> await_idle(int device);
  // Only the strict emulator waits for these.
  std::unique_lock<std::mutex> await_idle_if_strict(int device);
  void await_all_if_strict();
  void sleep_at_random(int device);
  void run_kernel(int device, const Launch& launch, const EmuFunction& function, const void* parameters, int partition);
  Result<EmuEvent::Last> last_record(int device, Event event, const char* call);
  Result<std::shared_ptr<EmuStream>> find(int device, Stream stream);
  Result<std::shared_ptr<TimedEvent>> find(Event event);
  Result<std::shared_ptr<const EmuFunction>> find(int device, Function function);
  std::vector<std::shared_ptr<EmuStream>> streams_of(int device);
  std::shared_ptr<EmuStream> new_stream(int device, bool blocking);
  Result<Stream> add_stream(int device, bool blocking);
  std::shared_ptr<EmuStream> stream_of_thread(int device);
  // Queues work as CUDA orders streams: the legacy default stream first waits for what blocking streams have so far,
  // and they for what it has.
  Status submit(const std::shared_ptr<EmuStream>& on, EmuWork work, Holds holds = Holds::UntilStart);
  Status check_launch(const EmuFunction& function, const Launch& launch) const;

  const EmulatorOptions options_;
  EmulatorFaults faults_;
  EmuMemory memory_;
  std::vector<EmuContext> contexts_;  // by device
  std::vector<EmuRoom> rooms_;        // by device

  // Handles are addresses; only those in these tables are followed.
  std::mutex mutex_;
  std::vector<std::shared_ptr<EmuStream>> null_streams_;  // by device
  std::unordered_map<Stream, std::shared_ptr<EmuStream>> streams_;
  std::map<std::pair<std::thread::id, int>, std::shared_ptr<EmuStream>> thread_streams_;  // by thread and device
  std::unordered_map<Event, std::shared_ptr<TimedEvent>> events_;
  std::unordered_map<Module, std::shared_ptr<EmuModule>> modules_;
  std::unordered_map<Function, std::shared_ptr<const EmuFunction>> functions_;
  std::unique_ptr<EmuCompiler> compiler_;
  std::atomic<uint64_t> next_capture_{1};
  std::vector<std::weak_ptr<EmuStream>> closing_;  // destroyed, and perhaps at work still

  EmuThreads threads_;  // last: its end waits for work that uses all of the above
};

}  // namespace theseus::cuda
