// Tensors as the runtime needs them: element types that it knows, and contiguous memory.
#pragma once

#include <algorithm>
#include <optional>

#include "base/result.h"
#include "base/types.h"
#include "process_group/group.h"

namespace theseus::pg {

// How elements travel: each as `parts` elements of the runtime's `type`.
struct Element {
  enum class Kind : uint8_t { Bool, Integer, Real, Complex };
  Kind kind = Kind::Integer;
  DataType type = DataType::Uint8;
  size_t parts = 1;
  bool arithmetic = false;  // false: the runtime can only copy them, as bytes
};
Element element_of(const Tensor& tensor);

size_t count_of(const Tensor& tensor);
inline size_t bytes_of(const Tensor& tensor) { return count_of(tensor) * tensor.element_bytes; }
// Whether the memory holds the value as it is: contiguous, with no lazy conjugation or negation.
bool is_plain(const Tensor& tensor);
// Whether several elements share one location, so that no result can be written to them.
bool is_expanded(const Tensor& tensor);

// The addresses from a tensor's first byte to behind its last, with the gaps that its strides leave.
struct Extent {
  uintptr_t begin = 0;
  uintptr_t end = 0;

  bool overlaps(const Extent& other) const { return std::max(begin, other.begin) < std::min(end, other.end); }
};
Extent extent_of(const Tensor& tensor);

// Copies between any tensor and contiguous memory. Unlike a Tensor, it stays valid after the call that described it.
class Layout {
 public:
  explicit Layout(const Tensor& tensor);

  void read_into(void* contiguous) const;
  void write_from(const void* contiguous) const;

 private:
  struct Dimension {
    size_t size;
    ptrdiff_t stride;  // bytes
  };
  template <class Visit>
  void for_each_run(Visit&& visit) const;
  void apply_lazy_view(std::byte* elements, size_t bytes) const;

  std::byte* data_;
  size_t element_bytes_;
  size_t run_bytes_;              // of the innermost part that is contiguous
  std::vector<Dimension> outer_;  // the rest, innermost first
  Element element_;
  bool conjugate_;
  bool negative_;
};

}  // namespace theseus::pg
