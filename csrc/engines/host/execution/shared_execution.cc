#include "engines/host/execution/shared_execution.h"

#include <algorithm>
#include <array>
#include <cstring>

#include "engines/program/sharing.h"
#include "kernels/copy.h"
#include "kernels/reduce.h"
#include "transport/shm/doorbell.h"
#include "transport/shm/shared_memory.h"

namespace theseus {
namespace {

// The bytes of one pass, which stay in the first-level cache between the fold and the copies.
constexpr size_t kPassBytes = 16 << 10;
// Likewise for the partial sums of the tree order.
constexpr size_t kTreePassBytes = 4 << 10;

// Adds neighbours level by level, until one fold can add the rest. `sums` is overwritten.
void fold_as_tree(FoldKernel fold, void* to, const void** sums, int count, size_t elements) {
  alignas(64) std::array<std::array<uint8_t, kTreePassBytes>, kMaxSharingRanks / 2> partial;
  for (; count > 3; count = (count + 1) / 2) {
    for (int left = 0; left < count; left += 2) {
      const bool has_partner = left + 1 < count;
      if (has_partner) fold(partial[left / 2].data(), sums + left, 2, elements);
      sums[left / 2] = has_partner ? partial[left / 2].data() : sums[left];
    }
  }
  fold(to, sums, count, elements);
}

}  // namespace

SharedExecution::SharedExecution(Segment& segment, int rank, int ranks, std::vector<bool> same_process,
                                 FixedOrder order)
    : segment_(segment),
      rank_(rank),
      ranks_(ranks),
      same_process_(std::move(same_process)),
      order_(order),
      buffers_(static_cast<size_t>(ranks)) {}

bool SharedExecution::due(const SignatureTag& tag) {
  record_ = &records_[tag.base % kRecords];
  if (record_->base != tag.base) *record_ = {tag.base, 1, 0};
  if (record_->left == 0) return true;
  --record_->left;
  return false;
}

void SharedExecution::start(const Call& call) {
  call_ = call;
  ++exchange_;
  stage_ = Stage::Posted;
  served_ = false;
  status_ = {};
  post();
}

template <class Reached>
bool SharedExecution::all(Reached&& reached) const {
  for (int rank = 0; rank < ranks_; ++rank) {
    if (!reached(board(rank))) return false;
  }
  return true;
}

void SharedExecution::post() {
  BufferBoard& own = board(rank_);
  const Binding& binding = call_.binding;
  const SharedMemory::Span send = SharedMemory::find(binding.input, call_.input_bytes);
  const SharedMemory::Span recv = SharedMemory::find(binding.output, call_.output_bytes);
  own.send_allocation = send.id;
  own.send_offset = send.offset;
  own.recv_allocation = recv.id;
  own.recv_offset = recv.offset;
  own.send_address = reinterpret_cast<uint64_t>(binding.input);
  own.recv_address = reinterpret_cast<uint64_t>(binding.output);
  uint32_t& recorded = recorded_[exchange_ & 1];
  if (recorded != binding.tag.base) {
    own.announced = binding.tag.signature;
    recorded = binding.tag.base;
  }
  own.signature = binding.tag.hash;
  own.posted.store(exchange_, std::memory_order_release);
  ring_all();
}

// Whether another rank runs the same request. If not, status_ names the mismatch.
bool SharedExecution::agrees(const BufferBoard& other) {
  if (other.signature == call_.binding.tag.hash) return true;
  RequestSignature announced = other.announced;
  announced.request = (other.signature - base_hash(announced)) * kRequestFactorInverse;
  status_ = mismatch(call_.binding.tag.signature, announced);
  return false;
}

bool SharedExecution::reached_stage(const BufferBoard& board) const {
  switch (stage_) {
    case Stage::Posted: return board.posted.load(std::memory_order_acquire) == exchange_;
    case Stage::Mapped: return board.mapped.load(std::memory_order_acquire) >> 1 == exchange_;
    case Stage::Working: return board.finished.load(std::memory_order_acquire) == exchange_;
  }
  return false;
}

bool SharedExecution::any_withdrawn() const {
  for (int rank = 0; rank < ranks_; ++rank) {
    if (withdrawn(rank)) return true;
  }
  return false;
}

void SharedExecution::list_awaited(Awaited& awaited) const {
  for (int rank = 0; rank < ranks_; ++rank) {
    if (rank == rank_) continue;
    const bool lacks_buffers = stage_ == Stage::Mapped && withdrawn(rank);
    if (lacks_buffers || !reached_stage(board(rank))) awaited.ranks.push_back(rank);
  }
}

Advance SharedExecution::advance() {
  const auto reached = [this](const BufferBoard& b) { return reached_stage(b); };
  if (stage_ == Stage::Posted) {
    if (!all(reached)) return Advance::Blocked;
    if (!all([this](const BufferBoard& b) { return agrees(b); })) return Advance::Failed;
    if (!all_shared()) return give_up();
    board(rank_).mapped.store(2 * exchange_ + (map_all() ? 1 : 0), std::memory_order_release);
    ring_all();
    stage_ = Stage::Mapped;
  }
  if (stage_ == Stage::Mapped) {
    if (!all(reached)) return Advance::Blocked;
    if (!all([](const BufferBoard& b) { return (b.mapped.load(std::memory_order_relaxed) & 1) != 0; })) {
      return give_up();
    }
    record_->skips = 1;
    // A rank whose call has failed has returned its buffers to its program, so they may hold anything by now.
    if (any_withdrawn()) return Advance::Blocked;
    work();
    if (any_withdrawn()) return Advance::Blocked;
    served_ = true;
    board(rank_).finished.store(exchange_, std::memory_order_release);
    ring_all();
    stage_ = Stage::Working;
  }
  return all(reached) ? Advance::Done : Advance::Blocked;
}

// All ranks get here for the same request, so all skip the same later ones.
Advance SharedExecution::give_up() {
  record_->left = record_->skips;
  record_->skips = std::min(2 * record_->skips, kMaxSkips);
  return Advance::Done;
}

// Decided only from what was posted, so that all ranks decide alike: ranks of one process can reach each other's
// private memory, but a rank of another process cannot.
bool SharedExecution::all_shared() const {
  if (call_.binding.scalar != nullptr) return false;  // factors differ by rank; the plan applies them
  if (std::find(same_process_.begin(), same_process_.end(), false) == same_process_.end()) return true;
  const bool reads_input = call_.collective != Collective::Broadcast;
  const bool writes_output = call_.collective == Collective::AllReduce || call_.collective == Collective::Broadcast;
  for (int rank = 0; rank < ranks_; ++rank) {
    const BufferBoard& b = board(rank);
    if ((reads_input || rank == call_.root) && b.send_allocation == 0) return false;
    if (writes_output && b.recv_allocation == 0) return false;
  }
  return true;
}

bool SharedExecution::map_all() {
  const auto reach = [](uint64_t allocation, uint64_t offset, size_t bytes) {
    return allocation == 0 ? nullptr
                           : static_cast<uint8_t*>(SharedMemory::map_peer_writable(allocation, offset, bytes));
  };
  const bool reads_input = call_.collective != Collective::Broadcast;
  const bool writes_output = call_.collective == Collective::AllReduce || call_.collective == Collective::Broadcast;
  for (int rank = 0; rank < ranks_; ++rank) {
    const BufferBoard& b = board(rank);
    Buffers& buffers = buffers_[rank];
    if (same_process_[rank]) {
      buffers = {reinterpret_cast<const uint8_t*>(b.send_address), reinterpret_cast<uint8_t*>(b.recv_address)};
      continue;
    }
    const size_t input = call_.collective == Collective::Broadcast ? call_.output_bytes : call_.input_bytes;
    buffers.input = reads_input || rank == call_.root ? reach(b.send_allocation, b.send_offset, input) : nullptr;
    buffers.output = writes_output ? reach(b.recv_allocation, b.recv_offset, call_.output_bytes) : nullptr;
    if ((reads_input || rank == call_.root) && buffers.input == nullptr) return false;
    if (writes_output && buffers.output == nullptr) return false;
  }
  return true;
}

void SharedExecution::work() {
  switch (call_.collective) {
    case Collective::AllReduce: return all_reduce();
    case Collective::ReduceScatter: {
      uint8_t* output = static_cast<uint8_t*>(call_.binding.output);
      const size_t count = call_.binding.count;
      return reduce_block(static_cast<size_t>(rank_) * count, count, &output, 1, 0);
    }
    case Collective::Broadcast: return broadcast();
    default: return gather();
  }
}

void SharedExecution::all_reduce() {
  // Shards end at cache lines, so that no line is written by two ranks.
  const size_t element = size_of(call_.binding.type);
  const size_t line = 64 / element;
  const size_t count = call_.binding.count;
  const size_t shard = (count / static_cast<size_t>(ranks_) + line - 1) / line * line;
  const size_t begin = std::min(count, shard * static_cast<size_t>(rank_));
  const size_t end = rank_ + 1 == ranks_ ? count : std::min(count, begin + shard);
  std::array<uint8_t*, kMaxSharingRanks> outputs;
  outputs[0] = static_cast<uint8_t*>(call_.binding.output);
  size_t others = 1;
  for (int rank = 0; rank < ranks_; ++rank) {
    if (rank != rank_) outputs[others++] = buffers_[rank].output;
  }
  reduce_block(begin, end - begin, outputs.data(), others, begin);
}

// Folds elements [begin, begin + count) of all inputs into outputs[0], and copies that to the other outputs, pass by
// pass.
void SharedExecution::reduce_block(size_t begin, size_t count, uint8_t* const* outputs, size_t outputs_count,
                                   size_t output_begin) {
  const size_t element = size_of(call_.binding.type);
  const FoldKernel fold = fold_kernel(call_.binding.type, call_.binding.op);
  const bool as_tree = order_ == FixedOrder::Tree && ranks_ > 3;
  const size_t pass = (as_tree ? kTreePassBytes : kPassBytes) / element;
  std::array<const void*, kMaxSharingRanks> inputs;
  for (size_t done = 0; done < count; done += pass) {
    const size_t length = std::min(pass, count - done);
    for (int rank = 0; rank < ranks_; ++rank) {
      const uint8_t* input = rank == rank_ ? static_cast<const uint8_t*>(call_.binding.input) : buffers_[rank].input;
      inputs[static_cast<size_t>(rank)] = input + (begin + done) * element;
    }
    uint8_t* first = outputs[0] + (output_begin + done) * element;
    as_tree ? fold_as_tree(fold, first, inputs.data(), ranks_, length) : fold(first, inputs.data(), ranks_, length);
    for (size_t other = 1; other < outputs_count; ++other) {
      copy_bytes(outputs[other] + (output_begin + done) * element, first, length * element);
    }
  }
}

// AllGather and AllToAll: block r of the output comes from rank r. Each rank starts at its neighbour, so that the ranks
// do not all read the same memory at once.
void SharedExecution::gather() {
  const size_t block = call_.binding.count * size_of(call_.binding.type);
  uint8_t* output = static_cast<uint8_t*>(call_.binding.output);
  for (int distance = 0; distance < ranks_; ++distance) {
    const int from = (rank_ + distance) % ranks_;
    const uint8_t* input = from == rank_ ? static_cast<const uint8_t*>(call_.binding.input) : buffers_[from].input;
    if (call_.collective == Collective::AllToAll) input += static_cast<size_t>(rank_) * block;
    uint8_t* target = output + static_cast<size_t>(from) * block;
    if (target != input) copy_received(target, input, block);
  }
}

// Each rank reads its own copy. The root has nothing to read, so it takes an equal share of the work: it writes the
// last 1/ranks of each other rank's buffer.
void SharedExecution::broadcast() {
  const size_t bytes = call_.output_bytes;
  const size_t tail = bytes / static_cast<size_t>(ranks_) / 64 * 64;
  if (rank_ != call_.root) {
    copy_received(call_.binding.output, buffers_[call_.root].input, bytes - tail);
    return;
  }
  const auto* input = static_cast<const uint8_t*>(call_.binding.input);
  for (int rank = 0; rank < ranks_; ++rank) {
    if (rank != rank_) copy_bytes(buffers_[rank].output + bytes - tail, input + bytes - tail, tail);
  }
  if (call_.binding.output != input) copy_bytes(call_.binding.output, input, bytes);
}

void SharedExecution::ring_all() {
  for (int rank = 0; rank < ranks_; ++rank) {
    if (rank != rank_) ring(segment_.rank_page(rank));
  }
}

}  // namespace theseus
