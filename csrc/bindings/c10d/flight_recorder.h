// Entries in torch's flight recorder, the one that gloo writes and _dump_fr_trace() reads.
//
// libtorch_cpu.so declares the recorder in a public header but does not export it. The build (theseus_py/torch/
// extension.py) therefore looks its functions up in that library's symbol table, by names that include their
// signatures, and passes their distances from an exported function as THESEUS_RECORDER_*. The compiled module is only
// ever loaded beside that very library. Where the lookup fails, nothing is recorded.
#pragma once

#include <ATen/core/Tensor.h>

#include <atomic>
#include <chrono>
#include <optional>
#include <string>
#include <tuple>
#include <vector>

#ifdef THESEUS_RECORDER_GET
#include <torch/csrc/distributed/c10d/FlightRecorder.hpp>
#endif

namespace theseus::c10d_adapter {

// What an entry says about a call.
struct RecordedCall {
  std::string name;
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

  Entry begin(const std::string& group_name, const std::string& description, RecordedCall call) {
    if (!recorder_->enabled_) return {};
    // torch names a group after it has made the backend.
    std::call_once(named_, [&] {
      name_ = {group_name, description};
      hidden<void(Recorder*, const Name&, std::vector<uint64_t>)>(THESEUS_RECORDER_RANKS)(recorder_, name_, ranks_);
    });
    const int64_t collective = call.point_to_point ? -1 : static_cast<int64_t>(call.collectives);
    if (collective >= 0) status_->lastEnqueuedSeq = collective;
    using Record = Recorder::TraceIdentifier(Recorder*, size_t, const Name&, size_t, size_t, size_t, std::string,
                                             const std::vector<at::Tensor>&, const std::vector<at::Tensor>&,
                                             c10::Event*, c10::Event*, std::chrono::milliseconds,
                                             std::shared_ptr<c10d::ProcessGroupStatus>, bool);
    return {hidden<Record>(THESEUS_RECORDER_RECORD)(recorder_, number_, name_, call.collectives, call.transfers,
                                                    call.collectives + call.transfers, std::move(call.name),
                                                    call.inputs, call.outputs, nullptr, nullptr, call.timeout, status_,
                                                    call.point_to_point),
            collective};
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
