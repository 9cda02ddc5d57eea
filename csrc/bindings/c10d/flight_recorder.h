// Entries in torch's flight recorder, the one that gloo writes and _dump_fr_trace() reads.
//
// Some releases declare the recorder in a public header but do not export it; there it is looked up in the symbol table
// of torch's library. Where that fails, or the recorder has changed so that this file compiles only with
// THESEUS_WITHOUT_RECORDER, nothing is recorded.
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

// That header came with the recorder for CPU backends.
#if __has_include(<torch/csrc/distributed/c10d/FlightRecorderDetail.hpp>)
#define THESEUS_TORCH_HAS_RECORDER true
#else
#define THESEUS_TORCH_HAS_RECORDER false
#endif

#if THESEUS_TORCH_HAS_RECORDER && !defined(THESEUS_WITHOUT_RECORDER)
#define THESEUS_RECORDS
#include <c10/util/thread_name.h>

#include <torch/csrc/distributed/c10d/FlightRecorder.hpp>

#include "bindings/c10d/hidden_symbol.h"
#endif

namespace theseus::c10d_adapter {

inline constexpr bool kTorchHasRecorder = THESEUS_TORCH_HAS_RECORDER;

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

#ifdef THESEUS_RECORDS

// A template, so that it can ask which members the recorder has.
template <class Recorder>
class GroupRecorderOf {
 public:
  struct Entry {
    std::optional<size_t> slot;
    std::pair<size_t, size_t> id;
    int64_t collective = -1;
  };

  static bool available() { return recorder() != nullptr; }

  GroupRecorderOf(std::vector<uint64_t> ranks, int rank) : ranks_(std::move(ranks)), rank_(rank) {}

  Entry begin(const std::string& group_name, const std::string& description, const RecordedCall& call) {
    if (recorder_ == nullptr || !recorder_->enabled_) return {};
    Recorder& ring = *recorder_;
    // torch names a group after it has made the backend.
    std::call_once(named_, [&] { introduce({group_name, description}); });
    const int64_t collective = call.point_to_point ? -1 : static_cast<int64_t>(call.collectives);
    if (collective >= 0) status_->lastEnqueuedSeq = collective;
    // Before the lock, since it takes Python's.
    auto stack = torch::CapturedTraceback::gather(/*python=*/true, /*script=*/false, ring.capture_cpp_stack_);
    const std::lock_guard lock(ring.mutex_);
    const size_t index = ring.next_;
    Slot& slot = ring.entries_.size() < ring.max_entries_ ? ring.entries_.emplace_back() : ring.entries_[index];
    ring.next_ = (index + 1) % ring.max_entries_;
    slot.id_ = ring.id_++;
    if constexpr (kHasEpochs) slot.reset_epoch_ = ring.reset_epoch_;
    slot.traceback_.swap(stack);
    describe(call, slot);
    return {index, id_of(slot), collective};
  }

  void retire(const Entry& entry, bool failed) {
    if (!entry.slot.has_value()) return;
    if (entry.collective >= 0) status_->lastCompletedSeq = entry.collective;
    const std::lock_guard lock(recorder_->mutex_);
    if (*entry.slot >= recorder_->entries_.size()) return;
    Slot& slot = recorder_->entries_[*entry.slot];
    if (id_of(slot) != entry.id) return;  // the ring has wrapped
    slot.retired_ = true;
    // As gloo's entries in such a release.
    if constexpr (requires { &Recorder::retire_completed; }) {
      if (!failed) slot.time_discovered_started_ = slot.time_discovered_completed_ = c10::getTime();
    }
  }

 private:
  using Name = std::tuple<std::string, std::string>;
  using Slot = typename Recorder::Entry;
  static constexpr bool kHasEpochs = requires(Slot slot) { slot.reset_epoch_; };

  static std::pair<size_t, size_t> id_of(const Slot& slot) {
    if constexpr (kHasEpochs) return {slot.reset_epoch_, slot.id_};
    return {0, slot.id_};
  }

  // Recorder::get() is inline, so a call of it here would make a second recorder.
  static Recorder* recorder() {
    static Recorder* const found = []() -> Recorder* {
      void* const by_backend =
          dlsym(RTLD_DEFAULT, "_ZN4c10d17getFlightRecorderERKNSt7__cxx1112basic_stringIcSt11char_traitsIcESaIcEEE");
      if (by_backend != nullptr) return reinterpret_cast<Recorder* (*)(const std::string&)>(by_backend)("gloo");
      void* const only = hidden_function(anchor(), "_ZN4c10d14FlightRecorderIN3c105EventEE3getEv");
      return only == nullptr ? nullptr : reinterpret_cast<Recorder* (*)()>(only)();
    }();
    return found;
  }

  static const void* anchor() { return reinterpret_cast<const void*>(&c10d::opTypeToString); }

  void introduce(Name name) {
    name_ = std::move(name);
    const std::lock_guard lock(recorder_->mutex_);
    recorder_->pg_name_to_ranks_[name_] = ranks_;
    recorder_->all_pg_status_[number_] = status_;
    // It names this process's dump file.
    if constexpr (requires { recorder_->setRank(0); }) {
      if (recorder_->getRank() < 0) recorder_->setRank(static_cast<int>(ranks_.at(rank_)));
    }
  }

  // Sets every field but those of the ring; the slot may hold another backend's old entry.
  void describe(const RecordedCall& call, Slot& slot) const {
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

  Recorder* recorder_ = recorder();
  size_t number_ = next_number();
  std::vector<uint64_t> ranks_;
  int rank_;
  std::once_flag named_;
  Name name_;
  std::shared_ptr<c10d::ProcessGroupStatus> status_ = std::make_shared<c10d::ProcessGroupStatus>();
};

using GroupRecorder = GroupRecorderOf<c10d::FlightRecorder<c10::Event>>;

#else

class GroupRecorder {
 public:
  struct Entry {};

  static bool available() { return false; }

  GroupRecorder(const std::vector<uint64_t>& /*ranks*/, int /*rank*/) {}
  Entry begin(const std::string& /*group_name*/, const std::string& /*description*/, const RecordedCall& /*call*/) {
    return {};
  }
  void retire(const Entry& /*entry*/, bool /*failed*/) {}
};

#endif

}  // namespace theseus::c10d_adapter
