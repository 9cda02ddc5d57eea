// One call of a group, ready to run: steps on the communicator, and the copies that put results in place.
#pragma once

#include "process_group/tensors.h"
#include "runtime/communicator.h"

namespace theseus::pg {

class Job {
 public:
  using Step = std::function<Status(Communicator&)>;

  // Reads the values that read_values() has left, runs the steps in order until one fails, then writes the results.
  Status run(Communicator& communicator);
  // Reads the values now, except those for which `is_pending` holds: an earlier call has yet to write them.
  void read_values(const std::function<bool(const Extent&)>& is_pending = nullptr);
  // The copies alone, for a caller that has filled the memory itself.
  void copy_results() const;

  void add(Step step) { steps_.push_back(std::move(step)); }
  void add(const CollectiveCall& call);

  // The functions below return contiguous memory that lives as long as the job. Values are in it once they have been
  // read; results are written when the job has run. Where an allocation fails they return null, and status() has the
  // error.

  std::byte* allocate(size_t bytes);
  // The value of `tensor`: its own memory where that is plain, else a copy.
  std::byte* readable(const Tensor& tensor);
  // A copy of the values of `tensors`, one after the other.
  std::byte* flattened(std::span<const Tensor> tensors);
  // Where the result for `tensor` goes. `with_value`: the memory must hold the tensor's value first.
  std::byte* writable(const Tensor& tensor, bool with_value);
  // Where the result for `tensor` goes, if its own memory must stay as it is until all steps have run.
  std::byte* staged(const Tensor& tensor) { return scattered({&tensor, 1}); }
  // Where the results for `tensors` go, one after the other.
  std::byte* scattered(std::span<const Tensor> tensors);
  // Has `tensor` written from `contiguous` at the end. Where such tensors overlap, the last one wins.
  void write_at_end(const Tensor& tensor, const std::byte* contiguous);

  const Status& status() const { return status_; }

 private:
  struct Read {
    Layout source;
    Extent extent;
    std::byte* target;
  };
  struct Copy {
    Layout target;
    const std::byte* source;
  };
  struct Free {
    void operator()(std::byte* memory) const { ::operator delete(memory); }
  };

  std::optional<CollectiveCall> first_;  // most jobs are this alone, and so allocate nothing
  std::vector<Step> steps_;
  std::vector<Read> reads_;
  std::vector<Copy> copies_;
  std::vector<std::unique_ptr<std::byte, Free>> memory_;
  Status status_;
};

}  // namespace theseus::pg
