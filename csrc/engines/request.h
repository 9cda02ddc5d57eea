// A collective that is ready to run: its arguments are checked, its plan is selected, and it has an id.
#pragma once

#include <algorithm>
#include <optional>

#include "engines/plans/plan_store.h"
#include "engines/plans/selection_cache.h"
#include "ranks/calls/binding.h"
#include "ranks/calls/telemetry.h"

namespace theseus {

struct Request {
  const KnownPlan* plan = nullptr;  // null: the count is 0, or the request is for the real NCCL
  PartPointers parts = {};
  Binding binding;
  ResolvedOp op;
  size_t input_bytes = 0;  // this and the next five as in Selection
  size_t output_bytes = 0;
  bool try_shared = false;
  bool timed = false;
  bool on_nccl = false;
  size_t padded_count = 0;
  void* stream = nullptr;
  // Pins `parts`, and is released under the communicator's lock. A request that completes before the resource tree is
  // used again needs none.
  std::optional<ResourceTree::Lease> lease = std::nullopt;

  const RequestSignature& signature() const { return binding.tag.signature; }
  size_t bytes() const { return std::max(input_bytes, output_bytes); }
  CallRecord record() const { return {signature().collective, bytes(), signature().request, plan->name, timed}; }
};

}  // namespace theseus
