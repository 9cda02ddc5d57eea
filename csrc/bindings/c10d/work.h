// A call of the group as torch's Work.
#pragma once

#include <torch/csrc/distributed/c10d/Work.hpp>

#include "bindings/c10d/tensors.h"

namespace theseus::c10d_adapter {

inline double seconds_of(std::chrono::milliseconds time) { return std::chrono::duration<double>(time).count(); }

class Work final : public c10d::Work {
 public:
  // `title`: of the profiler's event; null: none. `in_place`: the outputs are the inputs too.
  Work(int rank, c10d::OpType type, const char* title, Tensors inputs, Tensors outputs, bool in_place,
       uint64_t sequence)
      : c10d::Work(rank, type, title, title == nullptr ? std::nullopt : std::optional(in_place ? outputs : inputs)),
        inputs_(std::move(inputs)),
        outputs_(std::move(outputs)),
        in_place_(in_place),
        sequence_(sequence) {}

  const Tensors& inputs() const { return in_place_ ? outputs_ : inputs_; }
  const Tensors& outputs() const { return outputs_; }

  // Call before this object is shared. Null: the call has ended.
  void follow(std::shared_ptr<pg::Work> work) { work_ = std::move(work); }
  // Also before it is shared. By default the future holds the outputs as one list.
  void set_future_value(c10::IValue value) { future_value_ = std::move(value); }
  void end(const pg::Error& error, int source) {
    source_.store(source, std::memory_order_relaxed);
    // The base class only keeps the exception and ends the profiler's event.
    if (error || recordFunctionEndCallback_) finish(exception_of(error));
  }

  bool isCompleted() override { return work_ == nullptr || work_->done(); }
  int sourceRank() const override { return source_; }
  uint64_t getSequencenumber() const override { return sequence_; }
  Tensors result() override { return outputs_; }

  bool wait(std::chrono::milliseconds timeout) override {
    if (work_ != nullptr) raise(work_->wait(seconds_of(timeout)));
    synchronize();
    return true;
  }

  // Made on demand: most calls are only waited for.
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override {
    std::call_once(future_made_, [this] {
      if (future_value_.isNone()) future_value_ = outputs_;
      future_ = c10::make_intrusive<c10::ivalue::Future>(future_value_.type());
      // The group keeps this object until the callback has run.
      if (work_ == nullptr || !work_->then([this] { complete_future(); })) complete_future();
    });
    return future_;
  }

  // A future of a c10d::WorkResult. hasFutureResult() stays false, or torch's hooks would make one for every call.
  // NOLINTNEXTLINE(modernize-use-override): not every release has it.
  c10::intrusive_ptr<c10::ivalue::Future> getFutureResult() {
    constexpr int64_t kSuccess = 0;
    constexpr int64_t kCommunicationError = 2;
    return getFuture()->then(
        [](c10::ivalue::Future& ended) { return c10::IValue(ended.hasError() ? kCommunicationError : kSuccess); },
        c10::IntType::get());
  }

 private:
  void complete_future() {
    const std::exception_ptr failure = exception();
    failure != nullptr ? future_->setError(failure) : future_->markCompleted(future_value_);
  }

  const Tensors inputs_;
  const Tensors outputs_;
  const bool in_place_;
  const uint64_t sequence_;
  std::shared_ptr<pg::Work> work_;
  std::atomic<int> source_{-1};
  std::once_flag future_made_;
  c10::IValue future_value_;
  c10::intrusive_ptr<c10::ivalue::Future> future_;
};

// A sparse sum reads its tensors at the call, so it must first wait for an earlier one that writes them. Thread-safe.
class RunningSparseSums {
 public:
  void add(const c10::intrusive_ptr<c10d::Work>& work) {
    const std::lock_guard lock(mutex_);
    std::erase_if(works_, [](const auto& each) { return each.expired(); });
    works_.emplace_back(work);
  }

  void await_writers_of(const Tensors& tensors) {
    std::unique_lock lock(mutex_);
    const auto works = works_;
    lock.unlock();
    for (const auto& each : works) {
      const c10::intrusive_ptr<c10d::Work> work = each.lock();
      if (!work) continue;
      const Tensors written = work->result();
      if (std::ranges::find_first_of(written, tensors, &at::Tensor::is_same) != written.end() && !work->isCompleted())
        work->wait();
    }
  }

 private:
  std::mutex mutex_;
  std::vector<c10::weak_intrusive_ptr<c10d::Work>> works_;
};

}  // namespace theseus::c10d_adapter
