#include "process_group/aliases.h"

#include <algorithm>

#include "process_group/tensors.h"

namespace theseus::pg {

// Sorts the tensors by address, and looks at each run of overlapping ones: a list may have thousands.
Aliases::Aliases(std::span<const Tensor> inputs, std::span<const Tensor> outputs) {
  if (outputs.size() < 2) return;
  struct Use {
    Extent extent;
    size_t part;
    bool written;
  };
  std::vector<Use> uses;
  uses.reserve(inputs.size() + outputs.size());
  for (size_t i = 0; i < inputs.size(); ++i) uses.push_back({extent_of(inputs[i]), i, false});
  for (size_t i = 0; i < outputs.size(); ++i) uses.push_back({extent_of(outputs[i]), i, true});
  std::ranges::sort(uses, {}, [](const Use& use) { return use.extent.begin; });
  shared_.resize(outputs.size());
  for (size_t first = 0, next = 0; first < uses.size(); first = next) {
    uintptr_t end = uses[first].extent.end;
    bool several_parts = false;
    for (next = first + 1; next < uses.size() && uses[next].extent.begin < end; ++next) {
      end = std::max(end, uses[next].extent.end);
      several_parts |= uses[next].part != uses[first].part;
    }
    for (size_t i = first; i < next; ++i) {
      if (uses[i].written) shared_[uses[i].part] = several_parts;
    }
  }
}

}  // namespace theseus::pg
