#include "engines/cuda/execution/cuda_execution.h"

#include <algorithm>
#include <string>
#include <utility>

namespace theseus {
namespace {

// A kernel is generated before the buffers are known, and for a regular request takes them to be aligned.
bool suits_generated(const device::Request& request) {
  const auto addresses = reinterpret_cast<uintptr_t>(request.input) | reinterpret_cast<uintptr_t>(request.output);
  return !device::is_regular(request) || request.protocol == device::Protocol::LL ||
         addresses % device::kVectorBytes == 0;
}

Status no_room(uint32_t blocks, uint32_t room) {
  return Status::usage("a plan has " + std::to_string(blocks) + " thread blocks, but the green context of its stream " +
                       "can run " + std::to_string(room) + " at once: use another stream, or a schedule with fewer");
}

}  // namespace

CudaExecution::CudaExecution(CudaDevice& device, CudaKernels& kernels)
    : device_(device), kernels_(kernels), activity_(cuda::DeviceActivity::of(device.driver(), device.ordinal())) {
  activity_.add(*this);
}

CudaExecution::~CudaExecution() {
  activity_.remove(*this);
  while (!in_flight_.empty()) release_oldest();
  for (const auto& [capture, event] : last_of_capture_) free_.push_back(event);
  if (last_request_ != nullptr) free_.push_back(last_request_);
  for (const cuda::Event event : free_) (void)device_.driver().destroy_event(device_.ordinal(), event);
}

Result<cuda::Event> CudaExecution::take_event() {
  if (free_.empty()) return device_.driver().create_event(device_.ordinal());
  const cuda::Event event = free_.back();
  free_.pop_back();
  return event;
}

Status CudaExecution::admit(uint64_t blocks, uint64_t resident, cuda::Stream stream) {
  THESEUS_TRY(device_.residency().admit(blocks, resident, stream, capturing_));
  if (!std::exchange(launching_, true)) activity_.begin_launch();
  return {};
}

void CudaExecution::release_oldest() {
  std::unique_lock lock(in_flight_mutex_);
  const InFlight request = std::move(in_flight_.front());
  in_flight_.pop_front();
  lock.unlock();
  device_.residency().left(request.done);
  free_.push_back(request.done);
}

Status CudaExecution::begin(cuda::Stream stream, const cuda::Capture& capture) {
  cuda::Driver& driver = device_.driver();
  capturing_ = capture.state != cuda::Capture::State::None;
  if (capturing_) return begin_captured(stream, capture.id);
  if (has_captured()) return driver.wait(device_.ordinal(), stream, last_request_);
  // The per-thread default stream has one handle, but is a different stream in each thread.
  if (in_flight_.empty() || (last_stream_ == stream && stream != cuda::per_thread_stream())) return {};
  return driver.wait(device_.ordinal(), stream, in_flight_.back().done);
}

Status CudaExecution::begin_captured(cuda::Stream stream, uint64_t capture) {
  cuda::Driver& driver = device_.driver();
  capture_ = capture;
  if (!has_captured()) THESEUS_TRY(make_last_request());
  if (const auto last = last_of_capture_.find(capture); last != last_of_capture_.end()) {
    return driver.wait(device_.ordinal(), stream, last->second);
  }
  return driver.wait(device_.ordinal(), stream, last_request_, cuda::Driver::Edge::External);
}

// The stream of the newest request may be gone, or be the one under capture, so another one stands in for it.
Status CudaExecution::make_last_request() {
  cuda::Driver& driver = device_.driver();
  const Result<cuda::Event> event = driver.create_event(device_.ordinal());
  if (!event.ok()) return event.status();
  last_request_ = *event;
  has_captured_.store(true, std::memory_order_release);
  if (in_flight_.empty()) return {};
  const Result<cuda::Stream> stream = driver.create_stream(device_.ordinal());
  if (!stream.ok()) return stream.status();
  Status status = driver.wait(device_.ordinal(), *stream, in_flight_.back().done);
  if (status.ok()) status = driver.record(device_.ordinal(), last_request_, *stream);
  (void)driver.destroy_stream(device_.ordinal(), *stream);
  return status;
}

Status CudaExecution::end(cuda::Stream stream, ResourceTree::Lease lease, const SignatureTag& tag,
                          std::shared_ptr<void> held) {
  return end(stream, InFlight{nullptr, std::move(lease), std::move(held), {.tag = tag}});
}

Status CudaExecution::end(cuda::Stream stream, std::shared_ptr<void> held) {
  return end(stream, InFlight{nullptr, {}, std::move(held)});
}

Status CudaExecution::end(cuda::Stream stream, InFlight request) {
  Status recorded = record_end(stream, request);
  if (capturing_ || !recorded.ok()) {
    // Nothing tells when these kernels have run for the last time, so their resources stay until the communicator ends.
    captured_.push_back(std::move(request));
  } else {
    device_.residency().launched(request.done);
    last_stream_ = stream;
    request.which.number = ++requests_;
    const std::lock_guard lock(in_flight_mutex_);
    in_flight_.push_back(std::move(request));
  }
  if (std::exchange(launching_, false)) activity_.end_launch();
  return recorded;
}

Status CudaExecution::record_end(cuda::Stream stream, InFlight& request) {
  using Edge = cuda::Driver::Edge;
  cuda::Driver& driver = device_.driver();
  if (has_captured()) {
    THESEUS_TRY(driver.record(device_.ordinal(), last_request_, stream, capturing_ ? Edge::External : Edge::Plain));
  }
  cuda::Event& event = capturing_ ? last_of_capture_[capture_] : request.done;
  const Result<cuda::Event> taken = event != nullptr ? event : take_event();
  if (!taken.ok()) return taken.status();
  event = *taken;
  return driver.record(device_.ordinal(), event, stream);
}

Result<uint32_t> CudaExecution::room_on(cuda::Stream stream, const CudaKernel& kernel) const {
  const Result<int> part = device_.driver().partition(device_.ordinal(), stream);
  if (!part.ok()) return part.status();
  return *part == 0
             ? kernel.resident
             : kernel.resident * static_cast<uint32_t>(*part) / static_cast<uint32_t>(device_.info().multiprocessors);
}

Status CudaExecution::launch(std::span<const CudaCall> calls, cuda::Stream stream) {
  const CudaRange& range = *calls.front().resources.range;
  device::RequestGroup group = {};
  cuda::Launch launch;
  launch.grid = 0;
  for (const CudaCall& call : calls) {
    const device::Request& request = group.requests[group.count++] = request_of(call, device_);
    launch.grid = std::max(launch.grid, request.blocks * request.slices);
  }
  const CudaKernel* generated = calls.size() == 1 && suits_generated(group.requests[0]) && range.generated != nullptr
                                    ? range.generated->get()
                                    : nullptr;
  if (generated != nullptr && !device_.residency().fits(launch.grid, generated->resident)) generated = nullptr;
  const CudaKernel& kernel = generated != nullptr ? *generated : *range.interpreter;
  // The slices of one request may run in turn. But the TBs of a slice wait for each other, and those of a group all do.
  if (const uint32_t at_once = calls.size() > 1 ? launch.grid : group.requests[0].blocks; at_once > 1) {
    const Result<uint32_t> room = room_on(stream, kernel);
    if (!room.ok()) return room.status();
    if (at_once > *room && calls.size() == 1) return no_room(at_once, *room);
    if (at_once > *room) {
      for (const CudaCall& call : calls) THESEUS_TRY(this->launch({&call, 1}, stream));
      return {};
    }
  }
  launch.function = kernel.function;
  launch.block = kernel.threads;
  launch.shared_bytes = kernel.shared_bytes;
  launch.stream = stream;
  launch.parameters = generated != nullptr ? static_cast<const void*>(group.requests) : &group;
  launch.parameter_bytes = generated != nullptr ? sizeof(device::Request) : sizeof group;
  launch.state = device_.progress();
  if (launch.grid > 0) {
    THESEUS_TRY(admit(launch.grid, kernel.resident, stream));
    for (const CudaCall& call : calls) {
      const device::Request& request = call.resources.range->request;
      THESEUS_TRY(device_.announce(call.resources.links->proxied_by(request), request.micro_batches, stream));
    }
    THESEUS_TRY(device_.driver().launch(device_.ordinal(), launch));
  }
  return divide(calls.back(), stream);
}

Status CudaExecution::divide(const CudaCall& call, cuda::Stream stream) {
  if (call.divide_by <= 1 || call.output_elements == 0) return {};
  Result<const CudaKernel*> divider = kernels_.division();
  if (!divider.ok()) return divider.status();
  const device::Division division{call.binding.output, call.output_elements, call.divide_by,
                                  static_cast<device::Type>(call.binding.type)};
  cuda::Launch launch;
  launch.function = (*divider)->function;
  launch.block = (*divider)->threads;
  launch.shared_bytes = (*divider)->shared_bytes;
  launch.grid = static_cast<uint32_t>(
      std::min<size_t>(std::max<uint32_t>((*divider)->resident, 1), (call.output_elements + 1023) / 1024));
  launch.stream = stream;
  launch.parameters = &division;
  launch.parameter_bytes = sizeof division;
  return device_.driver().launch(device_.ordinal(), launch);
}

// A query takes three driver calls, so it is left to the monitor's thread. That may be slow, or missing.
Status CudaExecution::collect() {
  constexpr size_t kBacklog = 1024;
  if ((in_flight_.size() >= kBacklog && requests_ % kBacklog == 0) || device_.residency().crowded()) {
    THESEUS_TRY(oldest_unfinished().status());
  }
  const uint64_t done = seen_done_.load(std::memory_order_acquire);
  while (!in_flight_.empty() && in_flight_.front().which.number <= done) release_oldest();
  return {};
}

Result<bool> CudaExecution::all_done() const {
  const Result<Unfinished> oldest = oldest_unfinished();
  if (!oldest.ok()) return oldest.status();
  if (oldest->number != 0 || !has_captured()) return oldest->number == 0;
  return device_.driver().query(device_.ordinal(), last_request_);
}

Result<bool> CudaExecution::idle() {
  Result<bool> done = all_done();
  if (done.ok()) THESEUS_TRY(collect());
  return done;
}

// Nothing runs on a device that has failed.
bool CudaExecution::busy() const {
  const Result<bool> done = all_done();
  return done.ok() && !*done;
}

// Requests end in order, so this is a bisection. It begins with the newest, which is most often done.
Result<CudaExecution::Unfinished> CudaExecution::oldest_unfinished() const {
  const std::lock_guard lock(in_flight_mutex_);
  if (in_flight_.empty()) return Unfinished{};
  const uint64_t first = in_flight_.front().which.number, end = first + in_flight_.size();
  uint64_t low = std::max(first, seen_done_.load() + 1), high = end;
  for (uint64_t probe = end - 1; low < high; probe = low + (high - low) / 2) {
    const Result<bool> done = device_.driver().query(device_.ordinal(), in_flight_[probe - first].done);
    if (!done.ok()) return done.status();
    if (*done) {
      low = probe + 1;
    } else {
      high = probe;
    }
  }
  seen_done_.store(low - 1, std::memory_order_release);
  return low == end ? Unfinished{} : in_flight_[low - first].which;
}

Status CudaExecution::settle() {
  cuda::Driver& driver = device_.driver();
  Status status;
  if (!in_flight_.empty()) status = driver.synchronize(device_.ordinal(), in_flight_.back().done);
  if (status.ok() && has_captured()) status = driver.synchronize(device_.ordinal(), last_request_);
  while (!in_flight_.empty()) release_oldest();
  device_.residency().forget_captured();
  captured_.clear();
  return status;
}

}  // namespace theseus
