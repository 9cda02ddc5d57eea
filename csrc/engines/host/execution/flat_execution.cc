#include "engines/host/execution/flat_execution.h"

#include <algorithm>
#include <array>

#include "kernels/copy.h"

namespace theseus {
namespace {

constexpr size_t kMaxFlatSteps = 256;

bool receives(const Step& step) { return step.recv != nullptr || !step.fold.empty(); }

bool can_flatten(const Step& step) {
  const bool plain = step.opcode == Opcode::Send || step.opcode == Opcode::Recv || step.opcode == Opcode::Copy ||
                     step.opcode == Opcode::RecvReduceCopy || step.opcode == Opcode::Fold;
  return plain && (step.src.buffer == Buffer::Input || step.src.buffer == Buffer::None) &&
         (step.dst.buffer == Buffer::Output || step.dst.buffer == Buffer::None);
}

// An order of all steps that keeps their waits, with sends as early as these allow.
std::vector<const Step*> in_one_order(std::span<const Program::Block> blocks) {
  std::vector<const Step*> order;
  std::vector<uint32_t> done(blocks.size());
  const auto is_over = [&done](const Wait& wait) {
    return wait.distance > 0 || done[wait.tb] >= wait.before + wait.place;
  };
  const auto take = [&](bool may_receive) {
    for (size_t block = 0; block < blocks.size(); ++block) {
      if (done[block] == blocks[block].count) continue;
      const Step& step = blocks[block].steps[done[block]];
      if (!may_receive && receives(step)) continue;
      if (!std::ranges::all_of(step.waits, is_over)) continue;
      order.push_back(&step);
      ++done[block];
      return true;
    }
    return false;
  };
  while (take(false) || take(true)) {
  }
  return order;
}

}  // namespace

std::vector<FlatStep> flatten(const Program& program, const Shape& shape, size_t count) {
  size_t steps = 0;
  for (const Program::Block& block : program.blocks()) steps += block.count;
  if (shape.micro_batches != 1 || count * shape.element > kLargestUnshared || steps > kMaxFlatSteps) return {};
  std::vector<FlatStep> flat;
  std::vector<const SendPort*> used;
  bool receiving = false;
  for (const Step* step : in_one_order(program.blocks())) {
    if (!can_flatten(*step) || (receiving && step->send != nullptr)) return {};
    // A second message might not fit into its port while the receiver is still sending.
    if (step->send != nullptr && std::ranges::count(used, step->send) > 0) return {};
    used.push_back(step->send);
    receiving |= receives(*step);
    const ElementRange from = chunk_range(shape, count, step->src), to = chunk_range(shape, count, step->dst);
    const size_t elements = step->dst.buffer == Buffer::None || step->opcode == Opcode::Copy ? from.length : to.length;
    const auto in_bytes = [&shape](size_t number) { return static_cast<uint32_t>(number * shape.element); };
    flat.push_back(
        {step, in_bytes(from.offset), in_bytes(to.offset), in_bytes(elements), static_cast<uint32_t>(elements)});
  }
  return flat.size() == steps ? flat : std::vector<FlatStep>();
}

inline const void* FlatExecution::arrived(RecvPort& port, const FlatStep& flat) {
  const Message* const message = port.peek();
  if (message == nullptr) return nullptr;
  if (message->signature_hash == binding_.tag.hash && message->bytes == flat.bytes) [[likely]]
    return message->data;
  status_ = mismatch(binding_.tag.signature, port.peer_signature());
  return nullptr;
}

inline bool FlatExecution::execute(const FlatStep& flat) {
  const Step& step = *flat.step;
  const uint8_t* const own = static_cast<const uint8_t*>(binding_.input) + flat.from;
  uint8_t* const destination = static_cast<uint8_t*>(binding_.output) + flat.to;
  if (step.opcode == Opcode::Send) {
    step.send->set_tag(binding_.tag);
    void* const slot = step.send->acquire(flat.bytes);
    if (slot == nullptr) return false;
    copy_bytes(slot, own, flat.bytes);
    step.send->commit(flat.bytes);
  } else if (step.recv != nullptr) {
    const void* const other = arrived(*step.recv, flat);
    if (other == nullptr) return false;
    if (step.opcode == Opcode::Recv) {
      copy_received(destination, other, flat.bytes);
    } else {
      reduce_received(shape_, step, destination, own, other, flat.elements);
    }
    step.recv->release();
  } else if (step.opcode == Opcode::Fold) {
    return fold(flat, own, destination);
  } else if (destination != own) {
    copy_bytes(destination, own, flat.bytes);
  }
  return true;
}

bool FlatExecution::fold(const FlatStep& flat, const uint8_t* own, uint8_t* destination) {
  const std::span<RecvPort* const> ports = flat.step->fold;
  std::array<const void*, kMaxOperands> operands;
  for (size_t i = 0; i < ports.size(); ++i) {
    operands[i] = ports[i] == nullptr ? own : arrived(*ports[i], flat);
    if (operands[i] == nullptr) return false;
  }
  shape_.fold(destination, operands.data(), static_cast<int>(ports.size()), flat.elements);
  for (RecvPort* port : ports) {
    if (port != nullptr) port->release();
  }
  return true;
}

Advance FlatExecution::advance() {
  const FlatStep* const first = next_;
  const FlatStep* next = first;
  while (next != end_ && execute(*next)) ++next;
  next_ = next;
  if (next == end_) return Advance::Done;
  return !status_.ok() ? Advance::Failed : next == first ? Advance::Blocked : Advance::Progressed;
}

// Later receives count too: a rank that has left should be noticed at once.
void FlatExecution::list_awaited(Awaited& awaited) const {
  if (next_ == end_) return;
  if (next_->step->send != nullptr) next_->step->send->list_blockers(awaited.ranks);
  for (const FlatStep& flat : std::span(next_, end_)) {
    awaited.expect(flat.step->recv);
    for (RecvPort* port : flat.step->fold) awaited.expect(port);
  }
}

}  // namespace theseus
