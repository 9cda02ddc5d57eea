// Padding for a request whose count is not the multiple that its plan needs (VerifyOptions::any_count). The request
// runs on copies of the buffers in which every block is a little longer.
#pragma once

#include <cstdint>
#include <vector>

#include "ranks/calls/binding.h"
#include "schedule/plan.h"

namespace theseus {

class Staging {
 public:
  // `in_place`: how the plan is to be run, whatever the caller's buffers are.
  Staging(const BufferShape& blocks, int rank, bool in_place) : blocks_(blocks), rank_(rank), in_place_(in_place) {}

  // Copies the input, and returns `user` with the padded buffers and count. `memory` must stay unchanged until leave(),
  // which takes the same arguments.
  Binding enter(const Binding& user, size_t padded_count, std::vector<uint8_t>& memory) const;
  // Copies the output to the caller's buffer, after the request is done.
  void leave(const Binding& user, size_t padded_count, const std::vector<uint8_t>& memory) const;

  // The same without copying: the memory needed, and the binding for that memory at `memory`.
  size_t bytes(const Binding& user, size_t padded_count) const {
    return layout().total * padded_count * size_of(user.type);
  }
  Binding place(const Binding& user, size_t padded_count, uint8_t* memory) const;
  const BufferShape& blocks() const { return blocks_; }

 private:
  // Offsets of both buffers in blocks of the padded count, and how many blocks there are.
  struct Layout {
    size_t input;
    size_t output;
    size_t total;
  };
  Layout layout() const;

  BufferShape blocks_;
  int rank_;
  bool in_place_;
};

}  // namespace theseus
