// The checks of a call's arguments that need only the rank and the size of the communicator, and the forms that calls
// have once they are checked. A checked call refers to nothing of the caller's but the buffers, so it can be queued.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "base/result.h"
#include "ranks/calls/call.h"
#include "ranks/calls/reduce_ops.h"
#include "schedule/plan.h"

namespace theseus {

struct CheckedCollective {
  CollectiveCall call;
  ResolvedOp op;
  CallOptions options = {};
  mutable std::vector<char> input_copy = {};  // of an AllToAll in place, once its turn has come

  bool exchanges_in_place() const { return options.exchanges_in_place && call.send == call.recv && call.count > 0; }
};

struct CheckedAllToAllV {
  struct Split {  // in elements
    size_t send_count, send_offset, recv_count, recv_offset;
  };
  const void* send;
  void* recv;
  DataType type;
  void* stream;
  std::vector<Split> splits;  // by peer
  size_t sent = 0;            // elements, over all peers
  size_t received = 0;
  bool on_gpu = false;
};

Status check_datatype(DataType type);
// `shape`: of this rank's buffers.
Status check_arguments(const CollectiveCall& call, const BufferShape& shape, int rank, int ranks);
Status check_arguments(const PointToPointCall& call, int ranks);
Result<CheckedAllToAllV> check_arguments(const AllToAllVCall& call, int ranks);

// Whether a checked call is in place; nothing where this rank has only one buffer.
std::optional<bool> is_in_place(const CollectiveCall& call, const BufferShape& shape);

// Whether the buffers, of the given sizes, are not null, and either disjoint or in place as NCCL defines it. This is
// all that a repeated call needs to check.
bool buffers_are_valid(const CollectiveCall& call, size_t input_bytes, size_t output_bytes, int rank);

}  // namespace theseus
