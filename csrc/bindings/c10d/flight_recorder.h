// Entries in torch's flight recorder, the one that gloo writes and _dump_fr_trace() reads.
//
// libtorch_cpu.so declares the recorder in a public header but does not export it. The build (theseus_py/torch/
// extension.py) therefore looks its functions up in that library's symbol table, by names that include their
// signatures, and passes their distances from an exported function as THESEUS_RECORDER_*. The compiled module is only
// ever loaded beside that very library. Where the lookup fails, nothing is recorded.
//
// Entries are written into the recorder's ring in place. Its own function for that makes a system call and several
// allocations for each entry, which together cost more than all the rest of a call.
#pragma once

#include <ATen/core/Tensor.h>

#include <atomic>
#include <chrono>
#include <optional>
#include <string>
#include <tuple>
#include <vector>

#ifdef THESEUS_RECORDER_GET
#include <c10/util/thread_name.h>

#include <torch/csrc/distributed/c10d/FlightRecorder.hpp>
#endif

namespace theseus::c10d_adapter {

// The fields of an entry that describe a call.
struct RecordedCall {
  std::string_view name;
  const std::vector<at::Tensor>& inputs;
  const std::vector<at::Tensor>& outputs;
  bool point_to_point;
  size_t collectives;  // of this group so far, this call included
  size_t transfers;    // the same for sends and receives
  std::chrono::milliseconds timeout;
};

#ifdef THESEUS_RECORDER_GET

class GroupRecorder {
  using Recorder = c10d::FlightRecorder<c10::Event>;

 public:
  static constexpr bool kAvailable = true;
  struct Entry {
    Recorder::TraceIdentifier id;
    int64_t collective = -1;
  };

  explicit GroupRecorder(std::vector<uint64_t> ranks) : ranks_(std::move(ranks)) {}

  Entry begin(const std::string& group_name, const std::string& description, const RecordedCall& call) {
    Recorder& ring = *recorder_;
    if (!ring.enabled_) return {};
    // torch names a group after it has made the backend.
    std::call_once(named_, [&] { introduce({group_name, description}); });
    const int64_t collective = call.point_to_point ? -1 : static_cast<int64_t>(call.collectives);
    if (collective >= 0) status_->lastEnqueuedSeq = collective;
    // Before the lock, since it takes Python's.
    auto stack = torch::CapturedTraceback::gather(/*python=*/true, /*script=*/false, ring.capture_cpp_stack_);
    const std::lock_guard lock(ring.mutex_);
    Recorder::Entry& slot =
        ring.entries_.size() < ring.max_entries_ ? ring.entries_.emplace_back() : ring.entries_[ring.next_];
    ring.next_ = (ring.next_ + 1) % ring.max_entries_;
    slot.id_ = ring.id_++;
    slot.reset_epoch_ = ring.reset_epoch_;
    slot.traceback_.swap(stack);
    describe(call, slot);
    return {{slot.id_, slot.reset_epoch_}, collective};
  }

  void retire(const Entry& entry) {
    if (!entry.id.id.has_value()) return;
    if (entry.collective >= 0) status_->lastCompletedSeq = entry.collective;
    using Retire = void(Recorder*, std::optional<size_t>, std::optional<size_t>, bool);
    hidden<Retire>(THESEUS_RECORDER_RETIRE)(recorder_, entry.id.id, entry.id.reset_epoch, false);
  }

 private:
  using Name = std::tuple<std::string, std::string>;

  // Under the Itanium ABI a member function is called like a function whose first argument is the object.
  template <class Function>
  static Function* hidden(intptr_t distance) {
    // NOLINTNEXTLINE(performance-no-int-to-ptr)
    return reinterpret_cast<Function*>(reinterpret_cast<intptr_t>(&c10d::dump_fr_trace) + distance);
  }

  void introduce(Name name) {
    name_ = std::move(name);
    hidden<void(Recorder*, const Name&, std::vector<uint64_t>)>(THESEUS_RECORDER_RANKS)(recorder_, name_, ranks_);
    const std::lock_guard lock(recorder_->mutex_);
    recorder_->all_pg_status_[number_] = status_;
  }

  // Sets every field but those of the ring; the slot may hold another backend's old entry.
  void describe(const RecordedCall& call, Recorder::Entry& slot) const {
    thread_local const std::string thread_name = c10::getThreadName();
    slot.pg_id_ = number_;
    slot.pg_name_ = name_;
    slot.collective_seq_id_ = call.collectives;
    slot.p2p_seq_id_ = call.transfers;
    slot.op_id_ = call.collectives + call.transfers;
    slot.profiling_name_ = call.name;
    slot.isP2P_ = call.point_to_point;
    slot.timeout_ms_ = call.timeout.count();
    slot.time_created_ = c10::getTime();
    slot.thread_id_ = std::this_thread::get_id();
    slot.thread_name_ = thread_name;
    slot.retired_ = false;
    slot.start_ = slot.end_ = nullptr;
    slot.duration_.reset();
    slot.time_discovered_started_.reset();
    slot.time_discovered_completed_.reset();
    slot.sizes_.clear();
    const auto list = [&slot](const std::vector<at::Tensor>& tensors, auto& dimensions, auto& types) {
      dimensions.clear();
      types.clear();
      for (const at::Tensor& tensor : tensors) {
        dimensions.push_back(tensor.dim());
        types.push_back(tensor.scalar_type());
        slot.sizes_.append(tensor.sizes().begin(), tensor.sizes().end());
      }
    };
    list(call.inputs, slot.input_dims_, slot.input_dtypes_);
    list(call.outputs, slot.output_dims_, slot.output_dtypes_);
  }

  // gloo numbers its groups from 0 in the same table.
  static size_t next_number() {
    static std::atomic<size_t> next{1000000};
    return next++;
  }

  Recorder* recorder_ = hidden<Recorder*()>(THESEUS_RECORDER_GET)();
  size_t number_ = next_number();
  std::vector<uint64_t> ranks_;
  std::once_flag named_;
  Name name_;
  std::shared_ptr<c10d::ProcessGroupStatus> status_ = std::make_shared<c10d::ProcessGroupStatus>();
};

#else

class GroupRecorder {
 public:
  static constexpr bool kAvailable = false;
  struct Entry {};

  explicit GroupRecorder(const std::vector<uint64_t>& /*ranks*/) {}
  Entry begin(const std::string& /*group_name*/, const std::string& /*description*/, const RecordedCall& /*call*/) {
    return {};
  }
  void retire(const Entry& /*entry*/) {}
};

#endif

}  // namespace theseus::c10d_adapter
