#include "process_group/collectives.h"

#include <algorithm>
#include <numeric>

#include "process_group/aliases.h"
#include "process_group/reducer.h"

namespace theseus::pg {
namespace {

// Elements, or bytes, for each rank.
using Counts = std::vector<size_t>;

Counts counts_of(std::span<const Tensor> tensors) {
  Counts counts;
  for (const Tensor& tensor : tensors) counts.push_back(count_of(tensor));
  return counts;
}

// Where each part begins when they lie one after the other.
Counts offsets_of(const Counts& counts) {
  Counts offsets(counts.size());
  std::exclusive_scan(counts.begin(), counts.end(), offsets.begin(), size_t{0});
  return offsets;
}

bool all_equal(const Counts& counts) { return std::ranges::adjacent_find(counts, std::not_equal_to()) == counts.end(); }

// An all-to-all with parts of any size. The received parts are contiguous.
struct Exchange {
  const void* send;
  Counts send_counts;
  Counts send_offsets;
  void* recv;
  Counts recv_counts;
  Element element;

  Status operator()(Communicator& communicator) const {
    const auto in_parts = [this](Counts counts) {
      for (size_t& count : counts) count *= element.parts;
      return counts;
    };
    const Counts sent = in_parts(send_counts);
    const Counts from = in_parts(send_offsets);
    const Counts received = in_parts(recv_counts);
    const Counts to = offsets_of(received);
    return communicator.all_to_all_v({send, sent.data(), from.data(), recv, received.data(), to.data(), element.type});
  }
};

// Gathers all ranks' sizes, then their bytes.
Status gather_variable(Communicator& communicator, const std::byte* own, const Counts& own_bytes,
                       const std::function<std::string(const Gathered&)>& deliver) {
  const auto ranks = static_cast<size_t>(communicator.ranks());
  const size_t inputs = own_bytes.size();
  Counts bytes(ranks * inputs);
  THESEUS_TRY(communicator.submit({Collective::AllGather, own_bytes.data(), bytes.data(), inputs, DataType::Uint64}));
  Counts totals(ranks);
  for (size_t i = 0; i < bytes.size(); ++i) totals[i / inputs] += bytes[i];
  Job scratch;
  std::byte* all = scratch.allocate(std::accumulate(totals.begin(), totals.end(), size_t{0}));
  THESEUS_TRY(scratch.status());
  const Exchange exchange{own, Counts(ranks, totals[communicator.rank()]), Counts(ranks), all, totals, Element{}};
  THESEUS_TRY(exchange(communicator));
  Gathered gathered(ranks);
  for (size_t i = 0; i < bytes.size(); all += bytes[i++]) gathered[i / inputs].emplace_back(all, bytes[i]);
  std::string refusal = deliver(gathered);
  return refusal.empty() ? Status() : Status::usage(std::move(refusal));
}

// However a call's tensors overlap, its result is as if all inputs were read before any output is written, and the
// outputs were then written in their order. Lists with a tensor for each rank are always copied, which ensures that.
// Of the other outputs, only those that need it are staged.
class Planner {
 public:
  Planner(const Call& call, int rank, int size, Job& job)
      : call_(call), rank_(static_cast<size_t>(rank)), size_(static_cast<size_t>(size)), job_(job) {}

  Status plan() {
    const std::span<const Tensor> inputs = call_.inputs;
    const std::span<const Tensor> outputs = call_.outputs;
    switch (call_.operation) {
      case Operation::AllReduce: return all_reduce(outputs, Aliases({}, outputs).contains(0));
      case Operation::AllReduceCoalesced:
      case Operation::AllGatherSingle:
      case Operation::ReduceScatterSingle: return coalesced(inputs, outputs);
      case Operation::Reduce: return reduce(outputs[0]);
      case Operation::Broadcast: broadcast(outputs); break;
      case Operation::AllGather:
        for (size_t i = 0; i < inputs.size(); ++i) all_gather(inputs[i], outputs.subspan(i * size_, size_));
        break;
      case Operation::AllGatherVariable: all_gather_variable(inputs); break;
      case Operation::ReduceScatter:
        return reduce_scatter(job_.flattened(inputs), counts_of(inputs), outputs[0], /*staged=*/false);
      case Operation::Gather:
        copy(Collective::Gather, job_.readable(inputs[0]), job_.scattered(outputs), inputs[0]);
        break;
      case Operation::Scatter:
        copy(Collective::Scatter, job_.flattened(inputs), job_.writable(outputs[0], false), outputs[0]);
        break;
      case Operation::AllToAll:
        return exchange(job_.flattened(inputs), counts_of(inputs), job_.scattered(outputs), counts_of(outputs));
      case Operation::AllToAllSingle: return all_to_all_single(inputs[0], outputs[0]);
      case Operation::Barrier: job_.add([](Communicator& communicator) { return communicator.barrier(); }); break;
      case Operation::Send:
      case Operation::Receive:
      case Operation::EndBatch: return Status::internal("this call is not a collective");
    }
    return {};
  }

 private:
  bool is_root() const { return static_cast<size_t>(call_.peer) == rank_; }

  // A collective without a reduction, whose block is a `divisor`-th of `block`.
  void copy(Collective collective, const void* send, void* recv, const Tensor& block, size_t divisor = 1) {
    const Element element = element_of(block);
    const size_t count = count_of(block) / divisor * element.parts;
    job_.add({.collective = collective,
              .send = send,
              .recv = recv,
              .count = count,
              .type = element.type,
              .root = call_.peer});
  }

  // The runtime takes overlapping buffers only where `in_place` holds.
  static bool collide(const Tensor& input, const Tensor& output, bool in_place) {
    return !in_place && extent_of(input).overlaps(extent_of(output));
  }

  std::byte* result_of(const Tensor& output, bool staged) {
    return staged ? job_.staged(output) : job_.writable(output, false);
  }

  bool is_own_block(const Tensor& part, const Tensor& whole) const {
    return part.data == static_cast<std::byte*>(whole.data) + rank_ * bytes_of(part);
  }

  // The parts run in turn, so none may write to memory that another one uses.
  Status coalesced(std::span<const Tensor> inputs, std::span<const Tensor> outputs) {
    const Aliases aliases(inputs, outputs);
    for (size_t i = 0; i < outputs.size(); ++i) {
      if (call_.operation == Operation::AllReduceCoalesced) {
        THESEUS_TRY(all_reduce(outputs.subspan(i, 1), aliases.contains(i)));
      } else if (call_.operation == Operation::AllGatherSingle) {
        all_gather_single(inputs[i], outputs[i], aliases.contains(i));
      } else {
        THESEUS_TRY(reduce_scatter_single(inputs[i], outputs[i], aliases.contains(i)));
      }
    }
    return {};
  }

  Status all_reduce(std::span<const Tensor> replicas, bool staged) {
    const Tensor& first = replicas[0];
    const Result<Reducer> reducer = Reducer::of(call_, first);
    if (!reducer.ok()) return reducer.status();
    const size_t bytes = bytes_of(first);
    std::byte* memory = staged ? job_.staged(first) : job_.writable(first, true);
    const std::byte* send = staged && replicas.size() == 1 ? job_.readable(first) : memory;
    if (replicas.size() > 1) reducer->fold(job_, job_.flattened(replicas), replicas.size(), bytes, memory);
    if (reducer->bitwise()) {
      std::byte* operands = job_.allocate(size_ * bytes);
      copy(Collective::AllGather, send, operands, first);
      reducer->fold(job_, operands, size_, bytes, memory);
    } else {
      reducer->add(job_, Collective::AllReduce, send, memory, count_of(first));
    }
    for (const Tensor& replica : replicas.subspan(1)) job_.write_at_end(replica, memory);
    return {};
  }

  Status reduce(const Tensor& tensor) {
    const Result<Reducer> reducer = Reducer::of(call_, tensor);
    if (!reducer.ok()) return reducer.status();
    std::byte* memory = is_root() ? job_.writable(tensor, true) : job_.readable(tensor);
    if (!reducer->bitwise()) {
      reducer->add(job_, Collective::Reduce, memory, is_root() ? memory : nullptr, count_of(tensor), call_.peer);
      return {};
    }
    std::byte* operands = is_root() ? job_.allocate(size_ * bytes_of(tensor)) : nullptr;
    copy(Collective::Gather, memory, operands, tensor);
    if (is_root()) reducer->fold(job_, operands, size_, bytes_of(tensor), memory);
    return {};
  }

  void broadcast(std::span<const Tensor> replicas) {
    const Tensor& chosen = replicas[call_.root_tensor];
    const bool staged = Aliases({}, replicas).contains(static_cast<size_t>(call_.root_tensor));
    std::byte* memory = nullptr;
    if (staged) {
      memory = is_root() ? job_.flattened({&chosen, 1}) : job_.allocate(bytes_of(chosen));
    } else {
      memory = is_root() ? job_.readable(chosen) : job_.writable(chosen, false);
    }
    copy(Collective::Broadcast, memory, memory, chosen);
    for (const Tensor& replica : replicas) {
      if (staged || &replica != &chosen) job_.write_at_end(replica, memory);
    }
  }

  void all_gather(const Tensor& input, std::span<const Tensor> outputs) {
    const std::byte* send = job_.readable(input);
    std::byte* recv = job_.scattered(outputs);
    Counts counts = counts_of(outputs);
    if (all_equal(counts)) return copy(Collective::AllGather, send, recv, input);
    job_.add(Exchange{send, Counts(size_, count_of(input)), Counts(size_), recv, std::move(counts), element_of(input)});
  }

  // Where the two collide, the smaller one is copied.
  void all_gather_single(const Tensor& input, const Tensor& output, bool staged) {
    const bool copied = !staged && collide(input, output, is_own_block(input, output));
    const std::byte* send = copied ? job_.flattened({&input, 1}) : job_.readable(input);
    copy(Collective::AllGather, send, result_of(output, staged), input);
  }

  void all_gather_variable(std::span<const Tensor> inputs) {
    Counts bytes;
    for (const Tensor& input : inputs) bytes.push_back(bytes_of(input));
    job_.add([own = job_.flattened(inputs), bytes, deliver = call_.deliver](Communicator& communicator) {
      return gather_variable(communicator, own, bytes, deliver);
    });
  }

  Status reduce_scatter_single(const Tensor& input, const Tensor& output, bool staged) {
    return reduce_scatter(job_.readable(input), Counts(size_, count_of(output)), output,
                          staged || collide(input, output, is_own_block(output, input)));
  }

  // All ranks have the same `counts`, so all take the same branch.
  Status reduce_scatter(const std::byte* send, const Counts& counts, const Tensor& output, bool staged) {
    const Result<Reducer> reducer = Reducer::of(call_, output);
    if (!reducer.ok()) return reducer.status();
    std::byte* recv = result_of(output, staged);
    if (reducer->bitwise()) {
      std::byte* operands = job_.allocate(size_ * bytes_of(output));
      THESEUS_TRY(exchange(send, counts, operands, Counts(size_, count_of(output)), output));
      reducer->fold(job_, operands, size_, bytes_of(output), recv);
    } else if (all_equal(counts)) {
      reducer->add(job_, Collective::ReduceScatter, send, recv, count_of(output));
    } else {
      THESEUS_TRY(job_.status());
      for (size_t root = 0; root < size_; send += counts[root++] * output.element_bytes) {
        reducer->add(job_, Collective::Reduce, send, root == rank_ ? recv : nullptr, counts[root],
                     static_cast<int>(root));
      }
    }
    return {};
  }

  Status exchange(const void* send, const Counts& sent, void* recv, const Counts& received, const Tensor& model) {
    if (sent[rank_] != received[rank_]) {
      return Status::argument("this rank sends itself " + std::to_string(sent[rank_]) + " elements but receives " +
                              std::to_string(received[rank_]));
    }
    job_.add(Exchange{send, sent, offsets_of(sent), recv, received, element_of(model)});
    return {};
  }

  Status exchange(const void* send, const Counts& sent, void* recv, const Counts& received) {
    return exchange(send, sent, recv, received, call_.inputs[0]);
  }

  Counts split(const Tensor& tensor, std::span<const int64_t> splits) const {
    Counts counts(size_, count_of(tensor) / size_);
    const auto rows = static_cast<size_t>(tensor.sizes.empty() ? 1 : tensor.sizes[0]);
    const size_t row = rows == 0 ? 0 : count_of(tensor) / rows;
    for (size_t i = 0; i < splits.size(); ++i) counts[i] = static_cast<size_t>(splits[i]) * row;
    return counts;
  }

  Status all_to_all_single(const Tensor& input, const Tensor& output) {
    const std::byte* send = collide(input, output, false) ? job_.flattened({&input, 1}) : job_.readable(input);
    std::byte* recv = job_.writable(output, false);
    if (!call_.input_splits.empty() || !call_.output_splits.empty()) {
      return exchange(send, split(input, call_.input_splits), recv, split(output, call_.output_splits));
    }
    copy(Collective::AllToAll, send, recv, input, size_);
    return {};
  }

  const Call& call_;
  size_t rank_;
  size_t size_;
  Job& job_;
};

}  // namespace

Status plan_collective(const Call& call, int rank, int size, Job& job) {
  THESEUS_TRY(Planner(call, rank, size, job).plan());
  return job.status();
}

}  // namespace theseus::pg
