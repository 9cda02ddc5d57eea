// A rank's part of a plan, resolved to ports, as the host engine runs it.
//
// Programs share thread blocks: a schedule that replaces another builds only those that differ.
#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "base/result.h"
#include "engines/program/synchronisation.h"
#include "resource/builder.h"
#include "schedule/plan.h"
#include "transport/port_source.h"

namespace theseus {

// Longest Fold; Program::build refuses longer ones.
inline constexpr size_t kMaxOperands = 64;

// A Place with its index split into block and piece.
struct Location {
  Buffer buffer = Buffer::None;
  int32_t block = 0;
  int32_t piece = 0;  // Scratch: the index
  bool operator==(const Location&) const = default;
};

struct Step {
  Opcode opcode = Opcode::Nop;
  bool recv_is_left = false;
  bool early = false;  // it receives from another host, and its destination may be posted (early_receives.h)
  SendPort* send = nullptr;
  RecvPort* recv = nullptr;
  Location src;
  Location dst;
  int32_t copies = -1;              // Send: index of the group of sends that carry the same data, if there are several
  uint32_t loop_end = 0;            // index in its block where its loop over micro-batches ends
  std::span<RecvPort* const> fold;  // null: the local operand
  std::span<const Wait> waits;
};

// One resolved thread block. Immutable, so programs can share it.
struct BlockCode {
  std::vector<Step> steps;
  std::vector<RecvPort*> folds;             // of all steps
  std::shared_ptr<const BlockOrder> order;  // holds the waits
  size_t bytes() const;                     // without `order`
};

class Program {
 public:
  // `plan` needs only the section of `rank`. With `share_slots`, one copy may serve the receivers of several sends, and
  // a slot is free again only when all of them have released it. The compiler's plans allow for that, but the verifier
  // does not model it, so plans from outside run without.
  static Result<std::unique_ptr<Program>> build(const Plan& plan, int rank, PortSource& ports, bool share_slots = true);
  // The second step of build(), where `order` is Synchronisation::of the same part. Thread blocks that `previous` has
  // under the same number and on the same connections are reused.
  static Result<std::unique_ptr<Program>> bind(const Plan& plan, const RankPlan& part, const Synchronisation& order,
                                               PortSource& ports, const Program* previous = nullptr,
                                               Delta* delta = nullptr);
  // The section of `rank`; InternalError: the plan has none.
  static Result<const RankPlan*> part_of(const Plan& plan, int rank);

  // A thread block: `count` steps, cut into loops over the micro-batches; one for LoopOrder::MicroBatches.
  struct Block {
    const Step* steps;
    uint32_t count;
    uint32_t loop_end;  // of its first loop
    bool posts;         // a step is `early`
  };
  std::span<const Block> blocks() const { return blocks_; }
  int chunks_per_block() const { return chunks_per_block_; }
  int scratch_chunks() const { return scratch_chunks_; }
  // Whether a Scratch index holds a whole chunk, and not only one micro-batch of it.
  bool scratch_holds_chunks() const { return scratch_holds_chunks_; }
  int copy_groups() const { return copy_groups_; }
  bool rendezvous_safe() const { return rendezvous_safe_; }
  // Only plain sends, receives and copies between Input and Output: every message may be one reference of any length.
  bool only_copies() const { return only_copies_ && rendezvous_safe_ && scratch_chunks_ == 0; }
  // Whether any block does.
  bool posts() const { return posts_; }
  // Whether any instruction combines values.
  bool reduces() const { return reduces_; }
  std::span<SendPort* const> send_ports() const { return send_ports_; }
  // SendPort::set_load() for each of them; empty if all ranks are on this host.
  std::span<const float> send_loads() const { return send_loads_; }
  std::span<RecvPort* const> recv_ports() const { return recv_ports_; }
  size_t bytes() const;  // with its thread blocks, without their BlockOrder

 private:
  Status resolve_ports(const RankPlan& part, PortSource& ports);
  std::shared_ptr<const BlockCode> resolve(const ThreadBlock& block,
                                           const std::shared_ptr<const BlockOrder>& order) const;
  bool equals(const BlockCode& known, const ThreadBlock& block, const BlockOrder& order) const;
  Step step_of(const Instruction& instruction) const;
  RecvPort* operand_of(int16_t operand) const {
    return operand == kLocalOperand ? nullptr : recv_by_connection_[static_cast<size_t>(operand)];
  }
  Status note(const ThreadBlock& block);

  std::vector<Block> blocks_;
  std::vector<std::shared_ptr<const BlockCode>> code_;  // by block
  std::vector<SendPort*> send_ports_;
  std::vector<float> send_loads_;
  std::vector<RecvPort*> recv_ports_;
  std::vector<SendPort*> send_by_connection_;  // these three only while it is built
  std::vector<RecvPort*> recv_by_connection_;
  std::vector<bool> early_;
  int chunks_per_block_ = 1;
  int scratch_chunks_ = 0;
  int copy_groups_ = 0;
  bool rendezvous_safe_ = false;
  bool scratch_holds_chunks_ = false;
  bool posts_ = false;
  bool reduces_ = false;
  bool only_copies_ = true;
};

}  // namespace theseus
