// A process group (process_group/group.h) as a c10d::Backend. Each method only describes its call.
//
// Methods that only some releases of torch have carry no `override`; the end of the file checks them instead.
#pragma once

#include <algorithm>
#include <mutex>
#include <numeric>
#include <torch/csrc/distributed/c10d/Backend.hpp>

#include "bindings/c10d/flight_recorder.h"
#include "bindings/c10d/work.h"

namespace theseus::c10d_adapter {

class Backend final : public c10d::Backend {
  using Handle = c10::intrusive_ptr<c10d::Work>;
  using Lists = std::vector<Tensors>;
  using Operation = pg::Operation;
  using OpType = c10d::OpType;

 public:
  // Joins the group of a split: store, rank, size, options, global ranks and label of the new one.
  using Join = c10::intrusive_ptr<c10d::Backend> (*)(const c10::intrusive_ptr<c10d::Store>&, int, int, const Options&,
                                                     const std::vector<uint64_t>&, const std::string&);

  // `label`: the backend that the program asked for, which the profiler and the flight recorder show. `handle`: empty
  // unless the group can be reconfigured.
  Backend(std::shared_ptr<pg::Group> group, std::string label, std::vector<uint64_t> global_ranks, Join join,
          std::string handle)
      : c10d::Backend(group->rank(), group->size()),
        members_(members_of(std::move(group), std::move(global_ranks))),
        label_(std::move(label)),
        join_(join),
        handle_(std::move(handle)) {}

  std::shared_ptr<pg::Group> group() const { return members()->group; }
  const std::string& label() const { return label_; }

  const std::string getBackendName() const override { return "theseus"; }

  // --- Reductions.

  Handle allreduce(Tensors& tensors, const c10d::AllreduceOptions& options) override {
    if (!tensors.empty() && tensors[0].is_sparse()) return allreduce_sparse(tensors, options);
    return start(call_of(Operation::AllReduce, options), {OpType::ALLREDUCE, "all_reduce", true}, {}, tensors);
  }

  Handle allreduce_sparse(Tensors& tensors, const c10d::AllreduceOptions& options) override {
    if (options.reduceOp.op_ != c10d::ReduceOp::SUM)
      refuse("all_reduce: sparse tensors can be reduced by ReduceOp.SUM only");
    sparse_sums_.await_writers_of(tensors);
    const auto sum = std::make_shared<SparseSum>(tensors);
    pg::Call call = call_of(Operation::AllGatherVariable, options);
    call.deliver = [&sum = *sum](const pg::Gathered& gathered) { return sum.write(gathered); };
    call.owner = sum;
    const Tensors parts = sum->parts();
    const Views views = views_of(parts, "all_reduce");
    call.inputs = views;
    Handle work = submit(std::move(call), {OpType::_ALLREDUCE_SPARSE, "sparse_all_reduce", true}, {}, tensors);
    sparse_sums_.add(work);
    return work;
  }

  Handle allreduce_coalesced(Tensors& tensors, const c10d::AllreduceCoalescedOptions& options) override {
    return start(call_of(Operation::AllReduceCoalesced, options), {OpType::ALLREDUCE_COALESCED, "all_reduce", true}, {},
                 tensors);
  }

  Handle reduce(Tensors& tensors, const c10d::ReduceOptions& options) override {
    return start(call_of(Operation::Reduce, options), {OpType::REDUCE, "reduce", true}, {}, tensors);
  }

  Handle reduce_scatter(Tensors& outputs, Lists& inputs, const c10d::ReduceScatterOptions& options) override {
    return start(call_of(Operation::ReduceScatter, options), {OpType::REDUCE_SCATTER, "reduce_scatter"}, joined(inputs),
                 outputs);
  }

  Handle _reduce_scatter_base(at::Tensor& output, at::Tensor& input,
                              const c10d::ReduceScatterOptions& options) override {
    return start(call_of(Operation::ReduceScatterSingle, options),
                 {OpType::_REDUCE_SCATTER_BASE, "_reduce_scatter_base"}, {input}, {output});
  }

  Handle reduce_scatter_tensor_coalesced(Tensors& outputs, Tensors& inputs,
                                         const c10d::ReduceScatterOptions& options) override {
    return start(call_of(Operation::ReduceScatterSingle, options),
                 {OpType::COALESCED, "reduce_scatter_tensor_coalesced"}, inputs, outputs);
  }

  // --- Copies.

  Handle broadcast(Tensors& tensors, const c10d::BroadcastOptions& options) override {
    return start(call_of(Operation::Broadcast, options), {OpType::BROADCAST, "broadcast", true}, {}, tensors);
  }

  Handle allgather(Lists& outputs, Tensors& inputs, const c10d::AllgatherOptions& options) override {
    const Kind kind{OpType::ALLGATHER, "all_gather"};
    const size_t count = inputs.size();
    const auto holds_all = [&](const Tensors& list) { return list.size() == count * size_; };
    if (count < 2 || outputs.size() != count || !std::ranges::all_of(outputs, holds_all))
      return start(call_of(Operation::AllGather, options), kind, inputs, joined(outputs));
    // gloo's form for several inputs: each list receives them all, by rank and then by input.
    Tensors by_input;
    for (const Tensors& list : outputs) {
      for (size_t i = 0; i < list.size(); ++i) by_input.push_back(list[i % size_ * count + i / size_]);
    }
    const Handle work = start(call_of(Operation::AllGather, options), kind, joined(Lists(count, inputs)), by_input);
    static_cast<Work&>(*work).set_future_value(c10::IValue(outputs));
    return work;
  }

  Handle _allgather_base(at::Tensor& output, at::Tensor& input, const c10d::AllgatherOptions& options) override {
    return start(call_of(Operation::AllGatherSingle, options), {OpType::_ALLGATHER_BASE, "_all_gather_base"}, {input},
                 {output});
  }

  // Here the lists are indexed by rank, and then by input.
  Handle allgather_coalesced(Lists& outputs, Tensors& inputs, const c10d::AllgatherOptions& options) override {
    Lists by_input(inputs.size());
    for (const Tensors& of_rank : outputs) {
      if (of_rank.size() != inputs.size())
        refuse("all_gather_coalesced: a list of ", of_rank.size(), " outputs for ", inputs.size(), " inputs");
      for (size_t i = 0; i < inputs.size(); ++i) by_input[i].push_back(of_rank[i]);
    }
    const Handle work = start(call_of(Operation::AllGather, options), {OpType::ALLGATHER_COALESCED, "all_gather"},
                              inputs, joined(by_input));
    if (outputs.size() > 1) static_cast<Work&>(*work).set_future_value(c10::IValue(outputs));
    return work;
  }

  Handle allgather_into_tensor_coalesced(Tensors& outputs, Tensors& inputs,
                                         const c10d::AllgatherOptions& options) override {
    return start(call_of(Operation::AllGatherSingle, options), {OpType::COALESCED, "all_gather_into_tensor_coalesced"},
                 inputs, outputs);
  }

  Handle gather(Lists& outputs, Tensors& inputs, const c10d::GatherOptions& options) override {
    return start(call_of(Operation::Gather, options), {OpType::GATHER, "gather"}, inputs, joined(outputs));
  }

  Handle scatter(Tensors& outputs, Lists& inputs, const c10d::ScatterOptions& options) override {
    return start(call_of(Operation::Scatter, options), {OpType::SCATTER, "scatter"}, joined(inputs), outputs);
  }

  Handle alltoall_base(at::Tensor& output, at::Tensor& input, std::vector<int64_t>& output_splits,
                       std::vector<int64_t>& input_splits, const c10d::AllToAllOptions& options) override {
    pg::Call call = call_of(Operation::AllToAllSingle, options);
    call.input_splits = input_splits;
    call.output_splits = output_splits;
    return start(std::move(call), {OpType::ALLTOALL_BASE, "all_to_all"}, {input}, {output});
  }

  Handle alltoall(Tensors& outputs, Tensors& inputs, const c10d::AllToAllOptions& options) override {
    return start(call_of(Operation::AllToAll, options), {OpType::ALLTOALL, "all_to_all"}, inputs, outputs);
  }

  // --- Point to point. As with gloo, the tensor is the result of a send as well.

  Handle send(Tensors& tensors, int destination, int tag) override {
    pg::Call call{.operation = Operation::Send, .peer = destination, .tag = tag};
    const Views views = views_of(tensors, "send");
    call.inputs = views;
    return submit(std::move(call), {OpType::SEND, "send", true}, {}, tensors);
  }

  Handle recv(Tensors& tensors, int source, int tag) override {
    if (source < 0) refuse("recv: rank ", source, " is not one of the ", size_, " ranks of this group");
    return start({.operation = Operation::Receive, .peer = source, .tag = tag}, {OpType::RECV, "recv", true}, {},
                 tensors);
  }

  Handle recvAnysource(Tensors& tensors, int tag) override {
    return start({.operation = Operation::Receive, .peer = pg::kAnySource, .tag = tag},
                 {OpType::RECVANYSOURCE, "recvAnySource", true}, {}, tensors);
  }

  // --- Barriers and batches.

  Handle barrier(const c10d::BarrierOptions& options) override {
    return start(call_of(Operation::Barrier, options), {OpType::BARRIER, "barrier"}, {}, {});
  }

  void monitoredBarrier(const c10d::BarrierOptions& options, bool wait_all_ranks) override {
    raise(group()->monitored_barrier(seconds_of(options.timeout), wait_all_ranks));
  }

  void startCoalescing() override { group()->begin_batch(); }

  Handle endCoalescing() override {
    return submit({.operation = Operation::EndBatch}, {OpType::COALESCED, "coalesced"}, {}, {});
  }

  // --- The group itself.

  uint64_t getSequenceNumberForGroup() override { return collectives_; }
  // As with gloo, there is nothing to switch on.
  void enableCollectivesTiming() override {}

  // NOLINTBEGIN(modernize-use-override): see the top of the file.

  // torch only requires that all ranks start from the same number.
  void setSequenceNumberForGroup() {}
  void setTimeout(std::chrono::milliseconds time) { group()->set_timeout(seconds_of(time)); }
  void shutdown() { group()->shutdown(); }
  void abort() {
    ++aborts_;
    group()->abort();
  }

  c10::intrusive_ptr<Options> getBackendOptions() {
    auto options = c10::make_intrusive<Options>(label_, timeout_of(*group()));
    describe_group(*options, group_name_of(*this), members()->global_ranks);
    return options;
  }

  Handle gather_single(at::Tensor& output, at::Tensor& input, const c10d::GatherOptions& options) {
    const bool root = options.rootRank == rank_;
    Tensors parts = root ? at::atleast_1d(output.detach()).tensor_split(size_) : Tensors();
    const Handle work = start(call_of(Operation::Gather, options), {OpType::GATHER, "gather"}, {input}, parts);
    if (root) static_cast<Work&>(*work).set_future_value(Tensors{output});
    return work;
  }

  // DDP and FSDP2 take their buffers from here if they are told to. Only GPUs have an index.
  bool supportsTensorAlloc(c10::DeviceIndex index) { return index < 0; }

  at::Tensor allocateTensor(long size, at::TensorOptions options) {
    // Smaller buffers are copied anyway, and each takes a file descriptor.
    constexpr size_t kSmallestPooled = 256 << 10;
    const size_t bytes = static_cast<size_t>(std::max(size, 0L)) * options.dtype().itemsize();
    std::shared_ptr<void> memory =
        options.device().is_cpu() && bytes >= kSmallestPooled ? group()->allocate(bytes) : nullptr;
    return memory == nullptr ? at::empty({size}, options) : tensor_over(std::move(memory), size, options);
  }

  bool supportsSplitting() const { return true; }

  c10::intrusive_ptr<c10d::Backend> split(const c10::intrusive_ptr<c10d::Store>& store, const std::vector<int>& ranks,
                                          const c10::intrusive_ptr<Options>& options) {
    std::vector<uint64_t> global_ranks;
    for (const int rank : ranks) {
      if (rank < 0 || rank >= size_) refuse("split_group: rank ", rank, " is not one of the ", size_, " ranks");
      global_ranks.push_back(members()->global_ranks[rank]);
    }
    const auto own = std::find(ranks.begin(), ranks.end(), rank_);
    if (own == ranks.end()) return {};
    return join_(store, static_cast<int>(own - ranks.begin()), static_cast<int>(ranks.size()), *options, global_ranks,
                 label_);
  }

  c10::intrusive_ptr<c10d::Backend> merge(const c10::intrusive_ptr<c10d::Store>& store,
                                          const c10::intrusive_ptr<Options>& options, const int& rank,
                                          const int& size) {
    return join_(store, rank, size, *options, {}, label_);
  }

  // NOLINTEND(modernize-use-override)

#ifdef C10D_BACKEND_HAS_RECONFIGURE
  bool supportsReconfigure() const override { return !handle_.empty(); }

  c10d::ReconfigureHandle get_reconfigure_handle() const override {
    if (handle_.empty()) refuse("this process group cannot be reconfigured: make it with enable_reconfigure=True");
    return handle_;
  }

  // Returns when the new group is ready, as gloo's does.
  Handle reconfigure(const c10d::ReconfigureOptions& options) override {
    const size_t aborts = aborts_;
    std::shared_ptr<pg::Group> next = rejoin(options, [&] { return aborts_ != aborts; });
    rank_ = next->rank();
    size_ = next->size();
    collectives_ = transfers_ = 0;
    std::vector<uint64_t> ranks(size_);
    std::iota(ranks.begin(), ranks.end(), 0);
    std::shared_ptr<const Members> other = members_of(std::move(next), std::move(ranks));
    {
      const std::lock_guard lock(members_mutex_);
      members_.swap(other);
    }
    if (aborts_ != aborts) members()->group->abort();  // that abort may have reached only the old group
    return c10::make_intrusive<Work>(rank_, OpType::UNKNOWN, nullptr, Tensors(), Tensors(), false, 0);
  }

  // As with gloo, only the calls report failures.
  c10d::ErrorType getError() override { return c10d::ErrorType::SUCCESS; }
#endif

 private:
  // What a reconfiguration replaces. Other threads may be inside a call or an abort meanwhile.
  struct Members {
    std::shared_ptr<pg::Group> group;
    std::vector<uint64_t> global_ranks;
    std::shared_ptr<GroupRecorder> recorder;
  };

  static std::shared_ptr<const Members> members_of(std::shared_ptr<pg::Group> group,
                                                   std::vector<uint64_t> global_ranks) {
    auto recorder = std::make_shared<GroupRecorder>(global_ranks, group->rank());
    return std::make_shared<const Members>(Members{std::move(group), std::move(global_ranks), std::move(recorder)});
  }

  std::shared_ptr<const Members> members() const {
    const std::lock_guard lock(members_mutex_);
    return members_;
  }

#ifdef C10D_BACKEND_HAS_RECONFIGURE
  // Aborts the present group and joins the next, in Python (module.cc). Gives up once `aborted` returns true.
  std::shared_ptr<pg::Group> rejoin(const c10d::ReconfigureOptions& options, const std::function<bool()>& aborted);
#endif

  // The names of a call in torch's tools.
  struct Kind {
    OpType type;
    const char* name;
    bool in_place = false;  // the tools list the tensors as inputs too
  };

  // What the group keeps until a call has ended.
  struct Pending {
    c10::intrusive_ptr<Work> work;
    std::shared_ptr<GroupRecorder> recorder;
    GroupRecorder::Entry entry;
    std::shared_ptr<void> more;
    c10::SmallVector<c10::Storage, 2> storages;  // the program may give a tensor another one while the call runs
  };

  static Tensors joined(const Lists& lists) {
    Tensors all;
    for (const Tensors& list : lists) all.insert(all.end(), list.begin(), list.end());
    return all;
  }

  template <class CallOptions>
  static pg::Call call_of(Operation operation, const CallOptions& options) {
    pg::Call call{.operation = operation, .timeout = seconds_of(options.timeout), .blocking = is_blocking(options)};
    if constexpr (requires { options.rootRank; }) call.peer = static_cast<int>(options.rootRank);
    if constexpr (requires { options.rootTensor; }) call.root_tensor = static_cast<int>(options.rootTensor);
    if constexpr (requires { options.reduceOp; }) {
      call.reduction = static_cast<pg::Reduction>(options.reduceOp.op_);
      if (call.reduction == pg::Reduction::PreMulSum) call.factor = factor_of(options.reduceOp);
    }
    return call;
  }

  static double factor_of(const c10d::ReduceOp& reduction) {
    const auto* given = static_cast<const c10d::NCCLPreMulSumSupplement*>(reduction.supplement_.get());
    if (given == nullptr) refuse("ReduceOp.PREMUL_SUM needs its factor");
    return given->tensor_factor.defined() ? given->tensor_factor.item<double>() : given->double_factor;
  }

  static std::chrono::milliseconds timeout_of(const pg::Group& group) {
    return std::chrono::milliseconds(std::llround(group.timeout() * 1e3));
  }

  Handle start(pg::Call call, const Kind& kind, Tensors inputs, Tensors outputs) {
    const Views input_views = views_of(inputs, kind.name);
    const Views output_views = views_of(outputs, kind.name);
    call.inputs = input_views;
    call.outputs = output_views;
    return submit(std::move(call), kind, std::move(inputs), std::move(outputs));
  }

  // The name in the form that torch's flight recorder analyser parses; empty: the profiler's title.
  std::string recorded_name(const pg::Call& call) const {
    switch (call.operation) {
      case Operation::Send: return label_ + ":send " + std::to_string(rank_) + "->" + std::to_string(call.peer);
      case Operation::Receive: return label_ + ":recv " + std::to_string(rank_) + "<-" + std::to_string(call.peer);
      case Operation::AllGatherVariable: return label_ + ":all_reduce";
      default: return {};
    }
  }

  Handle submit(pg::Call call, const Kind& kind, Tensors inputs, Tensors outputs) {
    const bool point_to_point = call.operation == Operation::Send || call.operation == Operation::Receive;
    const bool counted = call.operation != Operation::EndBatch;
    const size_t collectives = counted && !point_to_point ? ++collectives_ : collectives_.load();
    const size_t transfers = point_to_point ? ++transfers_ : transfers_.load();
    c10::SmallVector<char, 64> title(label_.begin(), label_.end());
    title.push_back(':');
    title.append(kind.name, kind.name + std::strlen(kind.name) + 1);
    auto work = c10::make_intrusive<Work>(rank_, kind.type, at::hasCallbacks() ? title.data() : nullptr,
                                          std::move(inputs), std::move(outputs), kind.in_place, collectives);
    const std::shared_ptr<const Members> now = members();
    auto pending = std::make_shared<Pending>(Pending{work, now->recorder, {}, std::move(call.owner), {}});
    for (const Tensors* tensors : {&work->inputs(), &work->outputs()}) {
      for (const at::Tensor& tensor : *tensors) {
        if (tensor.has_storage()) pending->storages.push_back(tensor.storage());
      }
    }
    if (counted) {
      const std::string other_name = recorded_name(call);
      pending->entry =
          now->recorder->begin(group_name_of(*this), getGroupDesc(),
                               {other_name.empty() ? title.data() : other_name.c_str(), work->inputs(), work->outputs(),
                                point_to_point, collectives, transfers, timeout_of(*now->group)});
    }
    call.on_end = [&ended = *pending](const pg::Error& error, int source) {
      ended.recorder->retire(ended.entry, static_cast<bool>(error));
      ended.work->end(error, source);
    };
    call.owner = std::move(pending);
    pg::Started started = now->group->start(std::move(call));
    raise(started.error);
    work->follow(std::move(started.work));
    return work;
  }

  mutable std::mutex members_mutex_;
  std::shared_ptr<const Members> members_;
  const std::string label_;
  const Join join_;
  const std::string handle_;
  std::atomic<size_t> aborts_{0};
  std::atomic<size_t> collectives_{0};
  std::atomic<size_t> transfers_{0};
  RunningSparseSums sparse_sums_;
};

// If torch changed the signature of one, it would call its own default without a word.
#define THESEUS_OVERRIDES_IF_PRESENT(method)                                                 \
  static_assert(                                                                             \
      []<class Base>(Base*) {                                                                \
        if constexpr (requires { &Base::method; })                                           \
          return std::is_convertible_v<decltype(&Base::method), decltype(&Backend::method)>; \
        return true;                                                                         \
      }(static_cast<c10d::Backend*>(nullptr)),                                               \
      "torch has changed c10d::Backend::" #method)
THESEUS_OVERRIDES_IF_PRESENT(setSequenceNumberForGroup);
THESEUS_OVERRIDES_IF_PRESENT(setTimeout);
THESEUS_OVERRIDES_IF_PRESENT(shutdown);
THESEUS_OVERRIDES_IF_PRESENT(abort);
THESEUS_OVERRIDES_IF_PRESENT(getBackendOptions);
THESEUS_OVERRIDES_IF_PRESENT(gather_single);
THESEUS_OVERRIDES_IF_PRESENT(supportsTensorAlloc);
THESEUS_OVERRIDES_IF_PRESENT(allocateTensor);
THESEUS_OVERRIDES_IF_PRESENT(supportsSplitting);
THESEUS_OVERRIDES_IF_PRESENT(split);
THESEUS_OVERRIDES_IF_PRESENT(merge);
#undef THESEUS_OVERRIDES_IF_PRESENT

}  // namespace theseus::c10d_adapter
