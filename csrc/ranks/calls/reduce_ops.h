// The reduction operations of one communicator: the built-in ones and the PreMulSum handles that its user created.
#pragma once

#include <cstdint>
#include <map>
#include <mutex>

#include "base/result.h"
#include "base/types.h"

namespace theseus {

// A reduction as the data path sees it, with Avg and PreMulSum resolved.
struct ResolvedOp {
  RedOp op = RedOp::Sum;            // Sum, Prod, Max or Min
  RedOp announced = RedOp::Sum;     // what peers compare
  bool scaled = false;              // every rank scales its input
  bool divide = false;              // integer Avg: the result is divided by the number of ranks
  bool cacheable = true;            // built in, so the same number means the same at the next call
  const void* scalar_at = nullptr;  // on a GPU: the kernel reads the factor here; null: the factor is `scalar`
  alignas(8) uint8_t scalar[8] = {};
};

// Thread-safe.
class ReduceOps {
 public:
  // `scalar` is one element of `type`. It is copied now, or with `read_late` read whenever a kernel runs.
  Result<int> create_premulsum(DataType type, const void* scalar, bool read_late);
  Status destroy(int op);
  // `op`: a RedOp or a handle. The result stays valid when the handle is destroyed.
  Result<ResolvedOp> resolve(int op, DataType type, int ranks) const;

 private:
  struct PremulSum {
    DataType type;
    ResolvedOp resolved;
  };
  mutable std::mutex mutex_;
  std::map<int, PremulSum> handles_;
  int next_handle_ = static_cast<int>(RedOp::Avg) + 1;
};

}  // namespace theseus
