// Finds the outputs of a call with several parts that share memory with another part.
#pragma once

#include <span>
#include <vector>

#include "process_group/group.h"

namespace theseus::pg {

class Aliases {
 public:
  // Part i is outputs[i], and inputs[i] if there are inputs. Allocates nothing for a single part.
  Aliases(std::span<const Tensor> inputs, std::span<const Tensor> outputs);

  // Whether writing this output may change a tensor of another part. It errs towards true.
  bool contains(size_t output) const { return output < shared_.size() && shared_[output]; }

 private:
  std::vector<bool> shared_;  // by output
};

}  // namespace theseus::pg
