// A running request on the host: a Program bound to buffers, advanced by the thread that waits for it. One Execution
// runs a communicator's requests one after the other, whatever their programs, so they share its memory.
//
// Thread blocks are resumable programs. advance() runs each until it would block and never waits itself, so one thread
// can drive many executions. An instruction is issued when its operands are there, and is finished at once, except that
// a Send by reference is finished when the receiver has released it. Between hosts, long messages are sent from the
// request's buffers (BorrowedMemory) and received into them (early_receives.h).
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "base/result.h"
#include "engines/host/execution/borrowed_memory.h"
#include "engines/program/program.h"
#include "engines/program/shape.h"
#include "ranks/calls/binding.h"

namespace theseus {

class Execution {
 public:
  Execution() = default;
  // For requests that all run `program`, which outlives the execution.
  explicit Execution(const Program& program) : own_program_(&program) {}

  // Prepares for advance(). The program, the shape, and the binding's buffers and scalar must stay valid until Done.
  // `shape` belongs to the program; binding.piece_bytes is ignored. Must not be called after Failed.
  void start(const Program& program, const Shape& shape, const Binding& binding);
  // The same with the constructor's program.
  void start(const Binding& binding);
  Advance advance();
  // After Blocked: adds what its thread blocks wait for.
  void list_awaited(Awaited& awaited);
  const Status& status() const { return status_; }

  // The memory for Scratch, which all requests share; start() enlarges it as needed. Resizing loses its contents, and
  // is not allowed while a request runs.
  size_t arena_bytes() const { return arena_bytes_; }
  void resize_arena(size_t bytes);
  // All memory that it holds.
  size_t bytes() const;

 private:
  using Range = ElementRange;
  struct BlockState {       // half a cache line
    uint32_t position = 0;  // in the block's steps
    uint32_t micro_batch = 0;
    uint64_t issued = 0;      // steps issued, over all micro-batches
    uint32_t loop_begin = 0;  // the loop over micro-batches that it is in
    uint32_t loop_end = 0;
    uint16_t oldest = 0;  // index in references_ of its oldest reference that may be unreleased
    uint16_t out = 0;     // the number of such references
    bool over = false;    // all issued and finished
  };
  // A Send by reference that its receiver may not have released yet.
  struct PostedReference {
    uint64_t step;  // steps of its block issued before it
    SendPort* port;
    uint64_t ticket;  // released() value that ends it
  };
  static constexpr uint32_t kMaxReferences = 8;  // of one block at a time; a port has no more slots

  // The newest copy of a group's data for one micro-batch, in a slot that other receivers can read as well.
  struct SharedCopy {
    SendPort* port = nullptr;
    uint64_t ticket = 0;
    uint32_t micro_batch = 0;
  };
  static constexpr size_t kSharedCopies = 8;

  void adopt(const Program& program, const Shape& shape);
  void begin(const Binding& binding);
  bool run_block(size_t index);
  const Step* next_step(const Program::Block& block, BlockState& state) const;
  void post_buffers(size_t index);
  bool satisfied(const Step& step, uint32_t micro_batch);
  uint64_t finished(BlockState& state);
  bool execute(const Step& step, BlockState& state);
  bool send(const Step& step, BlockState& state);
  bool post_reference(const Step& step, BlockState& state, const void* source, size_t bytes);
  bool receive(const Step& step, BlockState& state);
  bool streams(size_t bytes) const;
  bool receive_send(const Step& step, BlockState& state);
  bool fold(const Step& step, BlockState& state);
  bool local(const Step& step, BlockState& state);

  // How many elements one micro-batch of a Scratch index holds.
  size_t& scratch_length(const Location& location, uint32_t micro_batch) {
    return scratch_lengths_[static_cast<size_t>(location.piece) * shape_->scratch_rounds +
                            (shape_->scratch_rounds > 1 ? micro_batch : 0)];
  }
  Range range_of(const Location& location, uint32_t micro_batch);
  uint8_t* address(const Location& location, size_t offset);
  const void* operand(const Location& location, const Range& range, size_t bounce_index);
  const Message* arrived(RecvPort& port);
  // Call after reading a message: false if its sender has withdrawn it meanwhile (RecvPort::peek).
  static bool intact(RecvPort& port, const Message& message) {
    return message.kind == MessageKind::Copied || port.peek() != nullptr;
  }
  const void* contents(RecvPort& port, const Message& message, size_t bounce_index);
  uint8_t* bounce(size_t bounce_index);
  void mismatch(RecvPort& port);

  const Program* program_ = nullptr;
  Binding binding_;
  const Shape* shape_ = nullptr;
  bool by_reference_ = false;
  bool posting_ = false;
  std::vector<BlockState> states_;
  std::vector<BlockState> posted_;  // by block: how far its receives have their buffers
  BorrowedMemory borrowed_;
  std::vector<std::array<PostedReference, kMaxReferences>> references_;  // by block: a ring
  std::vector<std::array<SharedCopy, kSharedCopies>> copies_;            // by group and micro-batch
  size_t unfinished_ = 0;
  std::unique_ptr<uint8_t[]> arena_;
  size_t arena_bytes_ = 0;
  std::vector<size_t> scratch_lengths_;
  std::vector<std::vector<uint8_t>> bounces_;
  Status status_;

  const Program* own_program_ = nullptr;
  ShapeKey own_key_;
  Shape own_shape_;
  bool own_shaped_ = false;  // own_shape_ is that of own_key_
};

}  // namespace theseus
