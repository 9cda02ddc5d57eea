#include "engines/host/execution/execution.h"

#include <algorithm>
#include <array>
#include <cstring>

#include "kernels/copy.h"

namespace theseus {
namespace {

// Below this a copy is cheaper than waiting for the receiver to be done with the buffer.
constexpr size_t kSmallestReference = 4096;

// From this size on, a copy inside a rank bypasses the caches: no cache would hold the data until it is read again.
constexpr size_t kSmallestStreamed = 4 << 20;
// The same for data that arrives in pieces (Shape::streaming), if a piece is long enough to pay for the fence.
constexpr size_t kSmallestStreamedPiece = 16 << 10;

// How far ahead of a block its buffers are posted: further than a sender can be.
constexpr uint64_t kPostedSteps = 64;

bool is_inside_host(const Step& step) {
  return (step.send == nullptr || !step.send->remote()) && (step.recv == nullptr || !step.recv->remote());
}

}  // namespace

void Execution::start(const Program& program, const Shape& shape, const Binding& binding) {
  adopt(program, shape);
  begin(binding);
}

void Execution::start(const Binding& binding) {
  const ShapeKey key{binding.count, binding.piece_bytes, binding.type, binding.op};
  if (!own_shaped_ || key != own_key_) {
    own_shape_ = shape_of(*own_program_, key);
    own_key_ = key;
    own_shaped_ = true;
  }
  start(*own_program_, own_shape_, binding);
}

void Execution::adopt(const Program& program, const Shape& shape) {
  program_ = &program;
  shape_ = &shape;
  // A request writes Scratch, and its lengths, before it reads them, so they need no clearing.
  if (scratch_lengths_.size() < shape.scratch_lengths) scratch_lengths_.resize(shape.scratch_lengths);
  if (shape.scratch_bytes > arena_bytes_) resize_arena(shape.scratch_bytes);
  const size_t blocks = program.blocks().size();
  const auto groups = static_cast<size_t>(program.copy_groups());
  if (states_.size() != blocks) states_.resize(blocks);
  if (references_.size() < blocks) references_.resize(blocks);
  if (copies_.size() != groups) copies_.resize(groups);
}

void Execution::begin(const Binding& binding) {
  binding_ = binding;
  by_reference_ = program_->rendezvous_safe() && binding.scalar == nullptr;
  unfinished_ = states_.size();
  for (size_t i = 0; i < states_.size(); ++i) {
    states_[i] = {};
    states_[i].loop_end = program_->blocks()[i].loop_end;
  }
  for (auto& group : copies_) group = {};
  for (SendPort* port : program_->send_ports()) port->set_tag(binding_.tag);
  const std::span<const float> loads = program_->send_loads();
  for (size_t i = 0; i < loads.size(); ++i) program_->send_ports()[i]->set_load(loads[i]);
  posting_ = program_->posts() && shape_->longest_message >= kSmallestBorrowed;
  if (!posting_) [[likely]]
    return;
  posted_ = states_;
  for (size_t i = 0; i < states_.size(); ++i) {
    if (program_->blocks()[i].posts) post_buffers(i);
  }
}

void Execution::resize_arena(size_t bytes) {
  arena_.reset();
  arena_ = std::make_unique_for_overwrite<uint8_t[]>(bytes);
  arena_bytes_ = bytes;
}

size_t Execution::bytes() const {
  size_t bytes = sizeof *this + arena_bytes_ + (states_.capacity() + posted_.capacity()) * sizeof(BlockState) +
                 references_.capacity() * sizeof(references_[0]) + copies_.capacity() * sizeof(copies_[0]) +
                 scratch_lengths_.capacity() * sizeof(size_t);
  for (const auto& room : bounces_) bytes += sizeof room + room.capacity();
  return bytes;
}

Advance Execution::advance() {
  bool progressed = false;
  for (size_t index = 0; index < states_.size(); ++index) progressed |= run_block(index);
  if (!status_.ok()) [[unlikely]]
    return Advance::Failed;
  if (unfinished_ == 0 && borrowed_.recall_all(Recall::WhenSent)) return Advance::Done;
  return progressed ? Advance::Progressed : Advance::Blocked;
}

void Execution::list_awaited(Awaited& awaited) {
  if (unfinished_ == 0) borrowed_.list_receivers(awaited.ranks);
  for (size_t index = 0; index < states_.size(); ++index) {
    BlockState& state = states_[index];
    if (state.over) continue;
    finished(state);
    if (state.out > 0) awaited.ranks.push_back(references_[index][state.oldest].port->peer());
    if (state.micro_batch == shape_->micro_batches) continue;
    const Step& step = program_->blocks()[index].steps[state.position];
    const size_t before = awaited.messages.size();
    awaited.expect(step.recv);
    for (RecvPort* port : step.fold) awaited.expect(port);
    const bool ready = awaited.messages.size() == before && satisfied(step, state.micro_batch);
    if (ready && step.send != nullptr) step.send->list_blockers(awaited.ranks);
  }
}

// Null at the end of the block.
inline const Step* Execution::next_step(const Program::Block& block, BlockState& state) const {
  while (state.micro_batch < shape_->micro_batches) {
    if (state.position != state.loop_end) return &block.steps[state.position];
    state.position = state.loop_begin;
    if (++state.micro_batch == shape_->micro_batches && state.loop_end < block.count) {
      state.position = state.loop_begin = state.loop_end;
      state.loop_end = block.steps[state.position].loop_end;
      state.micro_batch = 0;
    }
  }
  return nullptr;
}

// Runs one thread block until it blocks; true if anything moved. Inside a host, blocks take turns piece by piece, so
// that each finds in the cache what another has just read or written. Between hosts, one system call takes many pieces.
bool Execution::run_block(size_t index) {
  const Program::Block& block = program_->blocks()[index];
  BlockState& state = states_[index];
  if (state.over) return false;
  bool progressed = false;
  while (const Step* const step = next_step(block, state)) {
    if (!step->waits.empty() && !satisfied(*step, state.micro_batch)) return progressed;
    if (!execute(*step, state)) return progressed;
    ++state.position;
    ++state.issued;
    progressed = true;
    if (posting_ && block.posts) post_buffers(index);
    if (shape_->micro_batches > 1 && is_inside_host(*step)) return true;
  }
  if (finished(state) < state.issued) return progressed;
  state.over = true;
  --unfinished_;
  return true;
}

// A port gives its buffers to its messages in order, so every message of the block gets one, if only an empty one.
void Execution::post_buffers(size_t index) {
  BlockState& ahead = posted_[index];
  for (; ahead.issued < states_[index].issued + kPostedSteps; ++ahead.position, ++ahead.issued) {
    const Step* const step = next_step(program_->blocks()[index], ahead);
    if (step == nullptr) return;
    if (step->early) {
      const Range range = range_of(step->dst, ahead.micro_batch);
      step->recv->post_buffer(address(step->dst, range.offset), range.length * shape_->element);
    } else if (step->recv != nullptr) {
      step->recv->post_buffer(nullptr, 0);
    }
    for (RecvPort* port : step->fold) {
      if (port != nullptr) port->post_buffer(nullptr, 0);
    }
  }
}

// The number of a block's instructions that are finished: those before the oldest Send whose reference the receiver has
// not yet released, regardless of later ones.
uint64_t Execution::finished(BlockState& state) {
  if (state.out == 0) [[likely]]
    return state.issued;
  const auto& ring = references_[static_cast<size_t>(&state - states_.data())];
  while (state.out > 0) {
    const PostedReference& reference = ring[state.oldest];
    if (reference.port->released() < reference.ticket) return reference.step;
    state.oldest = static_cast<uint16_t>((state.oldest + 1) % kMaxReferences);
    --state.out;
  }
  return state.issued;
}

bool Execution::satisfied(const Step& step, uint32_t micro_batch) {
  for (const Wait& wait : step.waits) {
    if (wait.distance > micro_batch) continue;
    const uint64_t rounds = micro_batch - wait.distance;
    const uint64_t needed = uint64_t{wait.before} * shape_->micro_batches + rounds * wait.width + wait.place;
    if (finished(states_[wait.tb]) < needed) return false;
  }
  return true;
}

bool Execution::execute(const Step& step, BlockState& state) {
  switch (step.opcode) {
    case Opcode::Nop: return true;
    case Opcode::Send: return send(step, state);
    case Opcode::Recv:
    case Opcode::RecvReduceCopy: return receive(step, state);
    case Opcode::RecvCopySend:
    case Opcode::RecvReduceSend:
    case Opcode::RecvReduceCopySend: return receive_send(step, state);
    case Opcode::Fold: return fold(step, state);
    case Opcode::Copy:
    case Opcode::Reduce: return local(step, state);
  }
  return true;
}

bool Execution::send(const Step& step, BlockState& state) {
  const Range range = range_of(step.src, state.micro_batch);
  const size_t bytes = range.length * shape_->element;
  const void* source = address(step.src, range.offset);
  if (by_reference_ && bytes > kSmallestReference && step.send->can_reference(source, bytes, shape_->total)) {
    return post_reference(step, state, source, bytes);
  }
  const bool scales = binding_.scalar != nullptr && step.src.buffer == Buffer::Input;
  if (!scales && BorrowedMemory::pays(*step.send, bytes)) return borrowed_.send(*step.send, source, bytes);
  SharedCopy* copy = nullptr;
  if (step.copies >= 0 && bytes > kLargestUnshared) {
    copy = &copies_[step.copies][state.micro_batch % kSharedCopies];
    if (copy->port != nullptr && copy->micro_batch == state.micro_batch &&
        step.send->can_share(*copy->port, copy->ticket)) {
      return step.send->share(*copy->port, copy->ticket, bytes);
    }
  }
  void* slot = step.send->acquire(bytes);
  if (slot == nullptr) return false;
  if (scales) {
    shape_->scale(slot, source, range.length, binding_.scalar);
  } else {
    step.send->fill(slot, source, bytes);
  }
  copy == nullptr ? step.send->commit(bytes) : step.send->commit_to_share(bytes);
  if (copy != nullptr) *copy = {step.send, step.send->posted(), state.micro_batch};
  return true;
}

bool Execution::post_reference(const Step& step, BlockState& state, const void* source, size_t bytes) {
  if (state.out == kMaxReferences && (finished(state), state.out == kMaxReferences)) return false;
  if (!step.send->post_reference(source, bytes)) return false;
  auto& ring = references_[static_cast<size_t>(&state - states_.data())];
  ring[(state.oldest + state.out) % kMaxReferences] = {state.issued, step.send, step.send->posted()};
  ++state.out;
  return true;
}

bool Execution::streams(size_t bytes) const { return shape_->streaming && bytes >= kSmallestStreamedPiece; }

bool Execution::receive(const Step& step, BlockState& state) {
  const Message* message = arrived(*step.recv);
  if (message == nullptr) return false;
  const Range range = range_of(step.dst, state.micro_batch);
  const size_t length = step.dst.buffer == Buffer::Scratch ? message->bytes / shape_->element : range.length;
  if (message->bytes != length * shape_->element) return mismatch(*step.recv), false;
  void* destination = address(step.dst, range.offset);
  const bool in_place = message->data == destination && step.opcode == Opcode::Recv;
  if (!in_place && !borrowed_.recall(destination, message->bytes)) return false;
  if (step.opcode == Opcode::Recv) {
    if (message->data == nullptr) {
      if (Status status = step.recv->fetch(destination, 0, message->bytes); !status.ok())
        return status_ = status, false;
    } else if (!in_place && streams(message->bytes)) {
      copy_streaming(destination, message->data, message->bytes);
    } else if (!in_place) {
      copy_received(destination, message->data, message->bytes);
    }
  } else {
    const Range source = range_of(step.src, state.micro_batch);
    const void* own = operand(step.src, {source.offset, length}, 0);
    const void* other = contents(*step.recv, *message, 1);
    if (other == nullptr) return false;
    reduce_received(*shape_, step, destination, own, other, length);
  }
  if (!intact(*step.recv, *message)) return false;
  if (step.dst.buffer == Buffer::Scratch) scratch_length(step.dst, state.micro_batch) = length;
  step.recv->release();
  return true;
}

// The fused instructions: received data goes on to the next rank without a second pass over memory.
bool Execution::receive_send(const Step& step, BlockState& state) {
  const Message* message = arrived(*step.recv);
  if (message == nullptr) return false;
  const size_t bytes = message->bytes;
  const size_t length = bytes / shape_->element;
  const bool reduces = step.opcode != Opcode::RecvCopySend;
  const Location& sized = reduces ? step.src : step.dst;
  const Range range = range_of(sized, state.micro_batch);
  if (sized.buffer != Buffer::Scratch && sized.buffer != Buffer::None && range.length != length) {
    return mismatch(*step.recv), false;
  }
  const bool stores = step.opcode != Opcode::RecvReduceSend && step.dst.buffer != Buffer::None;
  void* const stored = stores ? address(step.dst, range_of(step.dst, state.micro_batch).offset) : nullptr;
  const bool borrows = stores && BorrowedMemory::pays(*step.send, bytes);
  void* const slot = step.send->acquire(borrows ? 0 : bytes);
  if (slot == nullptr || (stores && stored != message->data && !borrowed_.recall(stored, bytes))) return false;
  const void* other = contents(*step.recv, *message, 1);
  if (other == nullptr) return false;
  void* const target = stores ? stored : slot;
  if (reduces) {
    reduce_received(*shape_, step, target, operand(step.src, {range.offset, length}, 0), other, length);
  } else if (target != other) {
    copy_received(target, other, bytes);
  }
  if (stores && !borrows) copy_bytes(slot, target, bytes);
  if (!intact(*step.recv, *message)) return false;
  if (step.dst.buffer == Buffer::Scratch) scratch_length(step.dst, state.micro_batch) = length;
  if (!borrows) {
    step.send->commit(bytes);
  } else if (!borrowed_.send(*step.send, stored, bytes)) {  // though acquire() has found room
    return status_ = step.send->progress(), false;
  }
  step.recv->release();
  return true;
}

bool Execution::fold(const Step& step, BlockState& state) {
  const Range range = range_of(step.dst, state.micro_batch);
  size_t length = range.length;
  const size_t count = step.fold.size();
  std::array<const Message*, kMaxOperands> messages;
  for (size_t i = 0; i < count; ++i) {
    if (step.fold[i] == nullptr) continue;
    messages[i] = arrived(*step.fold[i]);
    if (messages[i] == nullptr) return false;
    // Scratch takes the length of the data that is stored there.
    if (step.dst.buffer == Buffer::Scratch) length = messages[i]->bytes / shape_->element;
  }
  void* const destination = address(step.dst, range.offset);
  if (!borrowed_.recall(destination, length * shape_->element)) return false;
  std::array<const void*, kMaxOperands> operands;
  for (size_t i = 0; i < count; ++i) {
    if (RecvPort* const port = step.fold[i]; port == nullptr) {
      operands[i] = operand(step.src, {range_of(step.src, state.micro_batch).offset, length}, i);
    } else {
      if (messages[i]->bytes != length * shape_->element) return mismatch(*port), false;
      operands[i] = contents(*port, *messages[i], i);
      if (operands[i] == nullptr) return false;
    }
  }
  shape_->fold(destination, operands.data(), static_cast<int>(count), length);
  for (size_t i = 0; i < count; ++i) {
    if (step.fold[i] != nullptr && !intact(*step.fold[i], *messages[i])) return false;
  }
  if (step.dst.buffer == Buffer::Scratch) scratch_length(step.dst, state.micro_batch) = length;
  for (RecvPort* port : step.fold) {
    if (port != nullptr) port->release();
  }
  return true;
}

bool Execution::local(const Step& step, BlockState& state) {
  const Range range = range_of(step.src, state.micro_batch);
  void* destination = address(step.dst, range_of(step.dst, state.micro_batch).offset);
  const void* source = operand(step.src, range, 0);
  const bool writes = step.opcode == Opcode::Reduce || destination != source;
  if (writes && !borrowed_.recall(destination, range.length * shape_->element)) return false;
  if (step.opcode == Opcode::Reduce) {
    shape_->reduce(destination, destination, source, range.length);
  } else if (writes) {
    const size_t bytes = range.length * shape_->element;
    if (bytes >= kSmallestStreamed || streams(bytes)) {
      copy_streaming(destination, source, bytes);
    } else {
      copy_bytes(destination, source, bytes);
    }
  }
  if (step.dst.buffer == Buffer::Scratch) scratch_length(step.dst, state.micro_batch) = range.length;
  return true;
}

Execution::Range Execution::range_of(const Location& location, uint32_t micro_batch) {
  if (location.buffer == Buffer::Scratch) {
    return {shape_->scratch_rounds > 1 ? micro_batch * shape_->piece : 0, scratch_length(location, micro_batch)};
  }
  const auto [start, length] = chunk_range(*shape_, binding_.count, location);
  const size_t skipped = std::min(length, micro_batch * shape_->piece);
  return {start + skipped, std::min(shape_->piece, length - skipped)};
}

uint8_t* Execution::address(const Location& location, size_t offset) {
  switch (location.buffer) {
    case Buffer::Input: return static_cast<uint8_t*>(const_cast<void*>(binding_.input)) + offset * shape_->element;
    case Buffer::Output: return static_cast<uint8_t*>(binding_.output) + offset * shape_->element;
    default:
      return arena_.get() + static_cast<size_t>(location.piece) * shape_->scratch_stride + offset * shape_->element;
  }
}

// The local operand of a reduction or copy, scaled where the request scales its input.
const void* Execution::operand(const Location& location, const Range& range, size_t bounce_index) {
  const void* source = address(location, range.offset);
  if (binding_.scalar == nullptr || location.buffer != Buffer::Input) return source;
  uint8_t* scaled = bounce(bounce_index);
  shape_->scale(scaled, source, range.length, binding_.scalar);
  return scaled;
}

// The message that waits at `port`, if it belongs to this request and fits. Any other message fails the execution.
const Message* Execution::arrived(RecvPort& port) {
  const Message* message = port.peek();
  if (message == nullptr) return nullptr;
  if (message->signature_hash == binding_.tag.hash && message->bytes <= shape_->longest_message) [[likely]]
    return message;
  mismatch(port);
  return nullptr;
}

const void* Execution::contents(RecvPort& port, const Message& message, size_t bounce_index) {
  if (message.data != nullptr) return message.data;
  uint8_t* fetched = bounce(bounce_index);
  if (Status status = port.fetch(fetched, 0, message.bytes); !status.ok()) {
    status_ = status;
    return nullptr;
  }
  return fetched;
}

// A bounce buffer for one piece, kept between requests. A fold needs one per operand, so there are several.
uint8_t* Execution::bounce(size_t bounce_index) {
  if (bounces_.size() <= bounce_index) bounces_.resize(bounce_index + 1);
  std::vector<uint8_t>& room = bounces_[bounce_index];
  if (room.size() < shape_->piece * shape_->element) room.resize(shape_->piece * shape_->element);
  return room.data();
}

void Execution::mismatch(RecvPort& port) { status_ = theseus::mismatch(binding_.tag.signature, port.peer_signature()); }

}  // namespace theseus
