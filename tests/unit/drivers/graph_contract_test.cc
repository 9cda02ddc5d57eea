// What every driver promises about CUDA graph capture.
#include <dlfcn.h>

#include <functional>

#include "unit/drivers/driver_testing.h"

namespace theseus::cuda {
namespace {

// Calls a function of libcuda, which the real driver has loaded. Driver has no graph calls: applications make graphs.
template <class... Arguments>
void call_libcuda(const char* name, Arguments... arguments) {
  static void* const library = dlopen("libcuda.so.1", RTLD_NOW);
  ASSERT_NE(library, nullptr);
  auto* function = reinterpret_cast<int (*)(Arguments...)>(dlsym(library, name));
  ASSERT_NE(function, nullptr) << name;
  EXPECT_EQ(function(arguments...), 0) << name;
}

class GraphContract : public OnEachDriver {
 protected:
  // Captures what `work` queues on the stream. Returns the function that launches the graph.
  std::function<void()> capture(Stream on, const std::function<void()>& work) {
    if (GetParam() == "real") return capture_with_libcuda(on, work);
    Emulator* emulator = GetParam() == "fake" ? &fake::device() : static_cast<Emulator*>(&driver());
    expect_ok(emulator->begin_capture(0, on));
    work();
    return [emulator, on, graph = take(emulator->end_capture(0, on))] { expect_ok(emulator->replay(0, graph, on)); };
  }

 private:
  std::function<void()> capture_with_libcuda(Stream on, const std::function<void()>& work) {
    constexpr int kThreadLocal = 1;             // CU_STREAM_CAPTURE_MODE_THREAD_LOCAL
    expect_ok(driver().set_current_device(0));  // libcuda's calls need a current context
    void* graph = nullptr;
    void* executable = nullptr;
    call_libcuda("cuStreamBeginCapture_v2", on, kThreadLocal);
    work();
    call_libcuda("cuStreamEndCapture", on, &graph);
    call_libcuda("cuGraphInstantiateWithFlags", &executable, graph, 0ULL);
    return [executable, on] { call_libcuda("cuGraphLaunch", executable, on); };
  }
};
ON_DRIVERS(GraphContract, "emulator", "fake", "real");

TEST_P(GraphContract, CapturedWorkRunsOnlyWhenItsGraphIsLaunched) {
  Stream on = take(driver().create_stream(0));
  auto* memory = device_memory<uint8_t>(4);
  to_device(memory, std::vector<uint8_t>(4, 0));
  const std::function<void()> launch_graph = capture(on, [&] {
    const Capture active = take(driver().capture(0, on));
    EXPECT_EQ(active.state, Capture::State::Active);
    EXPECT_NE(active.id, 0u);
    for (const Stream asked : {on, Stream{}}) EXPECT_EQ(take(driver().partition(0, asked)), 0);
    expect_ok(driver().fill(0, memory, 7, 4, on));
  });
  EXPECT_EQ(take(driver().capture(0, on)).state, Capture::State::None);
  expect_ok(driver().synchronize(0, on));
  EXPECT_EQ(from_device(memory, 4), std::vector<uint8_t>(4, 0));
  for (int round = 0; round < 2; ++round) {
    expect_ok(driver().fill(0, memory, 0, 4, on));
    launch_graph();
    expect_ok(driver().synchronize(0, on));
    EXPECT_EQ(from_device(memory, 4), std::vector<uint8_t>(4, 7));
  }
  expect_ok(driver().destroy_stream(0, on));
}

}  // namespace
}  // namespace theseus::cuda
