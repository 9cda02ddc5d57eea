// Python's handles of a communicator, and of asynchronous work with the memory that it uses.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "bindings/arrays/buffer.h"
#include "bindings/blocking_call.h"
#include "bindings/errors.h"
#include "bindings/gpu/device_use.h"
#include "runtime/communicator.h"

namespace theseus::bindings {

class Handle {
 public:
  explicit Handle(Communicator* communicator)
      : communicator_(communicator),
        gpu_(required_gpu_driver(communicator->config().host_memory)),
        follows_buffers_(communicator->follows_buffers()) {}
  Handle(const Handle&) = delete;
  Handle& operator=(const Handle&) = delete;
  ~Handle();

  // Throws InvalidUsage after destroy or abort, and in a signal handler that runs inside one of its calls.
  Communicator* get() const {
    if (communicator_ == nullptr || BlockingCall::inside_call_of(communicator_)) [[unlikely]]
      refuse_use();
    return communicator_;
  }
  // For calls that take no lock, and so may be made in such a handler.
  Communicator* peek() const {
    if (communicator_ == nullptr) refuse_use();
    return communicator_;
  }
  // Runs a call of this communicator that may wait.
  template <class Call>
  auto wait_in(Call&& call) const {
    return BlockingCall::run({.one = get()}, call);
  }
  bool is_open() const { return communicator_ != nullptr; }
  // The driver of the GPU that a call with this buffer runs on; null: it runs on the host.
  cuda::Driver* gpu(const Buffer& buffer) const { return follows_buffers_ && buffer.on_device() ? gpu_driver() : gpu_; }
  // Buffer::borrow(), with a check that this communicator can work on the memory.
  Buffer borrow(pybind11::handle object, const Role& role) const {
    Buffer buffer = Buffer::borrow(object.ptr(), role);
    if (gpu_ != nullptr || buffer.on_device()) [[unlikely]]
      check_place(role, buffer, gpu(buffer));
    return buffer;
  }
  // The outcome of its kernels on a GPU, available even after the communicator has ended. Work holds a reference.
  struct Outcome {
    const Communicator* communicator;
    Status last;  // once the communicator has ended
    Status status() const { return communicator != nullptr ? communicator->failure() : last; }
  };
  const std::shared_ptr<Outcome>& outcome() const { return outcome_; }
  // Destroys or aborts the communicator, unless it has ended already. Throws on failure.
  void end(bool abort);

  // Keeps memory that calls of a non-blocking communicator use, until none is outstanding.
  void hold(Buffer&& buffer) { held_.push_back(std::move(buffer)); }
  bool in_progress() {
    if (get()->in_progress()) return true;
    held_.clear();
    return false;
  }

  // InProgress from a non-blocking communicator is not a failure.
  void check_call(const Status& status) const {
    if (status.ok()) [[likely]]
      return;
    if (status.code() == Code::InProgress && communicator_ != nullptr && !communicator_->blocking()) return;
    throw StatusError(status);
  }

 private:
  [[noreturn]] void refuse_use() const;
  Communicator* take();

  Communicator* communicator_;
  cuda::Driver* gpu_;  // set where all calls run on a GPU
  bool follows_buffers_;
  std::shared_ptr<Outcome> outcome_ = std::make_shared<Outcome>(Outcome{communicator_, {}});
  std::vector<Buffer> held_;
};

// Work and its buffers, which are released when it is done. A handle that Python drops earlier moves both to a list
// that later calls clean up, so memory in use is never freed.
class WorkHandle {
 public:
  // `outcome`: for work on a GPU, whose stream continues whether or not the kernel has succeeded.
  WorkHandle(std::shared_ptr<Work> work, std::vector<Buffer> buffers,
             std::shared_ptr<Handle::Outcome> outcome = nullptr);
  WorkHandle(const WorkHandle&) = delete;
  WorkHandle& operator=(const WorkHandle&) = delete;
  ~WorkHandle();

  bool done();
  // Waits at most `seconds` (negative: no limit). Throws the work's error, or Timeout. Ctrl-C interrupts the wait, not
  // the work.
  void wait(double seconds);
  pybind11::object exception();

 private:
  std::shared_ptr<Work> work_;
  std::shared_ptr<Handle::Outcome> outcome_;
  std::optional<Status> result_;  // once it was seen to be done
  std::vector<Buffer> buffers_;
};

// Throws InvalidArgument if the length is wrong.
UniqueId unique_id_of(const pybind11::bytes& bytes);

// Keeps the buffers of a call that is queued in this thread's group, until its outermost end. Throws, and fails the
// group, if the call would race with an earlier one for host memory. `ordered_by`: the communicator of a collective,
// whose collectives run in order; null for a send or receive.
void hold_for_group(Buffer&& first, Buffer&& second, const Communicator* ordered_by);

}  // namespace theseus::bindings
