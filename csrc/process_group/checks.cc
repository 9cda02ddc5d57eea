#include "process_group/checks.h"

#include <algorithm>
#include <array>
#include <numeric>

#include "process_group/tensors.h"

namespace theseus::pg {
namespace {

using Tensors = std::span<const Tensor>;

std::string contents_of(const Tensor& tensor) {
  return std::to_string(count_of(tensor)) + " elements of torch." + std::string(tensor.type);
}

Status check_number(Tensors tensors, size_t expected, const char* role, int size) {
  if (tensors.size() == expected) return {};
  return Status::argument("got " + std::to_string(tensors.size()) + " " + role + "s, but needs " +
                          std::to_string(expected) + " in a group of " + std::to_string(size));
}

Status check_types(Tensors tensors, const Tensor& model) {
  for (const Tensor& tensor : tensors) {
    if (tensor.type == model.type) continue;
    return Status::argument("the tensors differ in type: torch." + std::string(model.type) + " and torch." +
                            std::string(tensor.type));
  }
  return {};
}

// Each of `tensors` holds `times` as many elements as `model`, of its type.
Status check_sizes(Tensors tensors, const char* role, const Tensor& model, const char* model_role, size_t times = 1) {
  THESEUS_TRY(check_types(tensors, model));
  for (const Tensor& tensor : tensors) {
    if (count_of(tensor) == times * count_of(model)) continue;
    return Status::argument(std::string(role) + " holds " + contents_of(tensor) + ", but needs " +
                            std::to_string(times * count_of(model)) + " where " + model_role + " holds " +
                            std::to_string(count_of(model)));
  }
  return {};
}

Status check_splits(const Tensor& tensor, std::span<const int64_t> splits, const std::string& role, int size) {
  const int64_t rows = tensor.sizes.empty() ? 1 : tensor.sizes[0];
  const std::string dimension = "the " + role + "'s first dimension, " + std::to_string(rows);
  if (splits.empty()) {
    if (rows % size == 0) return {};
    return Status::argument(dimension + ", does not divide among " + std::to_string(size) + " ranks; pass " + role +
                            "_split_sizes");
  }
  if (splits.size() != static_cast<size_t>(size)) {
    return Status::argument(std::to_string(splits.size()) + " " + role + "_split_sizes for " + std::to_string(size) +
                            " ranks");
  }
  const bool in_range = std::ranges::all_of(splits, [rows](int64_t split) { return split >= 0 && split <= rows; });
  if (in_range && std::accumulate(splits.begin(), splits.end(), int64_t{0}) == rows) return {};
  return Status::argument(role + "_split_sizes do not add up to " + dimension + ", or one is negative");
}

// One rank's view of the call.
class CallCheck {
 public:
  CallCheck(const Call& call, int rank, int size) : call_(call), rank_(rank), size_(size) {}

  Status tensors() const {
    const auto n = static_cast<size_t>(size_);
    const bool root = call_.peer == rank_;
    switch (call_.operation) {
      case Operation::AllReduce:
      case Operation::Broadcast: return replicas();
      case Operation::Reduce:
      case Operation::Receive: return numbers(0, 1);
      case Operation::Send: return numbers(1, 0);
      case Operation::AllGather: return all_gather();
      case Operation::AllGatherSingle: return pairs(call_.outputs, "the output", call_.inputs, "the input");
      case Operation::ReduceScatterSingle: return pairs(call_.inputs, "the input", call_.outputs, "the output");
      case Operation::ReduceScatter:
        THESEUS_TRY(numbers(n, 1));
        return own_part(call_.inputs, "this rank's input", call_.outputs[0], "the output");
      case Operation::Gather:
        THESEUS_TRY(numbers(1, root ? n : 0));
        return check_sizes(call_.outputs, "an output", call_.inputs[0], "the input");
      case Operation::Scatter:
        THESEUS_TRY(numbers(root ? n : 0, 1));
        return check_sizes(call_.inputs, "an input", call_.outputs[0], "the output");
      case Operation::AllToAll:
        THESEUS_TRY(numbers(n, n));
        THESEUS_TRY(check_types(call_.inputs, call_.outputs[0]));
        return own_part(call_.outputs, "this rank's output", call_.inputs[rank_], "its input");
      case Operation::AllToAllSingle: return all_to_all_single();
      case Operation::AllReduceCoalesced:
      case Operation::AllGatherVariable:
      case Operation::Barrier:
      case Operation::EndBatch: break;
    }
    return {};
  }

  Status memory() const {
    for (const Tensors tensors : {call_.inputs, call_.outputs}) {
      for (const Tensor& tensor : tensors) {
        if (tensor.data != nullptr || count_of(tensor) == 0) continue;
        return Status::argument("a tensor of " + contents_of(tensor) + " has no memory; its storage was freed");
      }
    }
    const bool only_read =
        (call_.operation == Operation::Reduce && call_.peer != rank_) ||
        (call_.operation == Operation::Broadcast && call_.peer == rank_ && call_.outputs.size() == 1);
    if (only_read || std::ranges::none_of(call_.outputs, is_expanded)) return {};
    return Status::argument("the tensor is expanded, so several of its elements share memory; clone() it first");
  }

  Status peer() const {
    if (call_.tag < 0) return Status::argument("tag " + std::to_string(call_.tag) + " is negative; tags start at 0");
    if (call_.peer >= 0 && call_.peer < size_) return {};
    if (call_.peer == kAnySource && call_.operation == Operation::Receive) return {};
    return Status::argument("rank " + std::to_string(call_.peer) + " is not one of the " + std::to_string(size_) +
                            " ranks of this group");
  }

 private:
  Status numbers(size_t inputs, size_t outputs) const {
    THESEUS_TRY(check_number(call_.inputs, inputs, "input", size_));
    return check_number(call_.outputs, outputs, "output", size_);
  }

  Status replicas() const {
    if (call_.outputs.empty()) return Status::argument("the list of tensors is empty");
    if (static_cast<size_t>(call_.root_tensor) >= call_.outputs.size()) {
      return Status::argument("root tensor " + std::to_string(call_.root_tensor) + " is not in a list of " +
                              std::to_string(call_.outputs.size()));
    }
    return check_sizes(call_.outputs.subspan(1), "a tensor", call_.outputs[0], "the first");
  }

  // `parts` has one tensor a rank, of one type, and this rank's has the size of `own`.
  Status own_part(Tensors parts, const char* role, const Tensor& own, const char* own_role) const {
    THESEUS_TRY(check_types(parts, own));
    return check_sizes(parts.subspan(rank_, 1), role, own, own_role);
  }

  Status all_gather() const {
    const auto n = static_cast<size_t>(size_);
    THESEUS_TRY(numbers(call_.inputs.size(), call_.inputs.size() * n));
    for (size_t i = 0; i < call_.inputs.size(); ++i) {
      THESEUS_TRY(own_part(call_.outputs.subspan(i * n, n), "this rank's output", call_.inputs[i], "the input"));
    }
    return {};
  }

  // Each of `wholes` holds one of `parts` for each rank.
  Status pairs(Tensors wholes, const char* whole, Tensors parts, const char* part) const {
    THESEUS_TRY(numbers(call_.inputs.size(), call_.inputs.size()));
    for (size_t i = 0; i < parts.size(); ++i) {
      THESEUS_TRY(check_sizes(wholes.subspan(i, 1), whole, parts[i], part, size_));
    }
    return {};
  }

  Status all_to_all_single() const {
    THESEUS_TRY(numbers(1, 1));
    THESEUS_TRY(check_types(call_.outputs, call_.inputs[0]));
    THESEUS_TRY(check_splits(call_.inputs[0], call_.input_splits, "input", size_));
    THESEUS_TRY(check_splits(call_.outputs[0], call_.output_splits, "output", size_));
    if (!call_.input_splits.empty() || !call_.output_splits.empty()) return {};
    return check_sizes(call_.outputs, "the output", call_.inputs[0], "the input");
  }

  const Call& call_;
  int rank_;
  int size_;
};

}  // namespace

const char* name_of(Operation operation) {
  constexpr std::array<const char*, 17> names = {"all_reduce",
                                                 "all_reduce_coalesced",
                                                 "reduce",
                                                 "broadcast",
                                                 "all_gather",
                                                 "all_gather_single",
                                                 "all_reduce",
                                                 "reduce_scatter",
                                                 "reduce_scatter_single",
                                                 "gather",
                                                 "scatter",
                                                 "all_to_all",
                                                 "all_to_all_single",
                                                 "barrier",
                                                 "send",
                                                 "recv",
                                                 "coalesced calls"};
  return names.at(static_cast<size_t>(operation));
}

Status check(const Call& call, int rank, int size) {
  const CallCheck of(call, rank, size);
  THESEUS_TRY(of.peer());
  THESEUS_TRY(of.tensors());
  return of.memory();
}

}  // namespace theseus::pg
