// A call that is ready to run: its arguments are checked, and its engine and plan are selected.
#pragma once

#include <algorithm>
#include <optional>
#include <variant>

#include "engines/plans/all_to_all_selector.h"
#include "engines/plans/plan_proofs.h"
#include "engines/plans/plan_store.h"
#include "engines/plans/selection_cache.h"
#include "ranks/calls/arguments.h"
#include "ranks/calls/binding.h"
#include "ranks/calls/telemetry.h"

namespace theseus {

enum class EngineKind : uint8_t { Host, Cuda, Nccl };

// The call outlives the requests that point to it.
using CheckedCall = std::variant<const CheckedCollective*, const PointToPointCall*, const CheckedAllToAllV*>;

struct Request {
  EngineKind engine = EngineKind::Host;
  CheckedCall call;                // null for a repeated collective on the host, which needs only what follows
  AllToAllChoice all_to_all = {};  // of an uneven all-to-all
  RelayChoice relayed = {};        // of that, on a GPU

  // --- Of a collective.
  const KnownPlan* plan = nullptr;  // null: the count is 0, or the engine is the real NCCL
  PartPointers parts = {};
  Binding binding = {};
  ResolvedOp op = {};
  size_t input_bytes = 0;  // this and the next four as in Selection
  size_t output_bytes = 0;
  bool try_shared = false;
  bool timed = false;
  size_t padded_count = 0;
  void* stream = nullptr;
  // Pins `parts`, and is released under the communicator's lock. A request that completes before the resource tree is
  // used again needs none.
  std::optional<ResourceTree::Lease> lease = std::nullopt;
  std::vector<Request> proofs = {};        // to run ahead of it, on our kernels
  std::shared_ptr<Proof> proof = nullptr;  // of one of those, which runs on scratch buffers in place of the binding's

  bool is_collective() const { return std::holds_alternative<const CheckedCollective*>(call); }
  const RequestSignature& signature() const { return binding.tag.signature; }
  size_t bytes() const { return std::max(input_bytes, output_bytes); }
  CallRecord record() const { return {signature().collective, bytes(), signature().request, plan->name, timed}; }
};

inline char* data_of(const RelayTransfer& transfer, const CheckedAllToAllV& call, void* scratch) {
  if (transfer.message == RelayTransfer::kScratch) return static_cast<char*>(scratch) + transfer.offset;
  const CheckedAllToAllV::Split& split = call.splits[static_cast<size_t>(transfer.message)];
  auto* const buffer = static_cast<char*>(transfer.sends ? const_cast<void*>(call.send) : call.recv);
  return buffer + (transfer.sends ? split.send_offset : split.recv_offset) * size_of(call.type) + transfer.offset;
}

}  // namespace theseus
