#include "ranks/calls/reduce_ops.h"

#include <cstring>

#include "kernels/reduce.h"
#include "ranks/calls/arguments.h"

namespace theseus {

Result<int> ReduceOps::create_premulsum(DataType type, const void* scalar, bool read_late) {
  THESEUS_TRY(check_datatype(type));
  if (scalar == nullptr) return Status::argument("the scalar of PreMulSum is NULL");
  ResolvedOp resolved{.announced = RedOp::PreMulSum, .scaled = true, .cacheable = false};
  if (read_late) {
    resolved.scalar_at = scalar;
  } else {
    std::memcpy(resolved.scalar, scalar, size_of(type));
  }
  const std::lock_guard lock(mutex_);
  handles_.emplace(next_handle_, PremulSum{type, resolved});
  return next_handle_++;
}

Status ReduceOps::destroy(int op) {
  if (op >= 0 && op <= static_cast<int>(RedOp::Avg)) {
    return Status::argument("a built-in reduction cannot be destroyed");
  }
  const std::lock_guard lock(mutex_);
  if (handles_.erase(op) > 0) return {};
  return Status::argument("reduction " + std::to_string(op) + " is not a handle of this communicator");
}

Result<ResolvedOp> ReduceOps::resolve(int op, DataType type, int ranks) const {
  if (op >= 0 && op <= static_cast<int>(RedOp::Min)) {
    return ResolvedOp{.op = static_cast<RedOp>(op), .announced = static_cast<RedOp>(op)};
  }
  if (op == static_cast<int>(RedOp::Avg)) {
    ResolvedOp average{.announced = RedOp::Avg, .scaled = is_floating(type), .divide = !is_floating(type) && ranks > 1};
    if (average.scaled) reciprocal(type, ranks, average.scalar);
    return average;
  }
  const std::lock_guard lock(mutex_);
  const auto found = handles_.find(op);
  if (found == handles_.end()) {
    return Status::argument("reduction " + std::to_string(op) +
                            " is neither built in (0 to 4) nor a handle of this communicator");
  }
  if (found->second.type != type) {
    return Status::argument("this PreMulSum was made for " + std::string(name_of(found->second.type)) + ", not for " +
                            name_of(type));
  }
  return found->second.resolved;
}

}  // namespace theseus
