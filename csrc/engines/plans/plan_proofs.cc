#include "engines/plans/plan_proofs.h"

#include <algorithm>
#include <bit>

#include "base/notice.h"
#include "ranks/calls/arguments.h"
#include "schedule/places.h"

namespace theseus {
namespace {

// The count keeps its remainder by this many elements, and so the ends of its chunks keep their alignment.
size_t alignment_period(DataType type, int chunks) {
  constexpr size_t kVectorBytes = 16;
  return kVectorBytes / size_of(type) * static_cast<size_t>(chunks);
}

// Those of the root's longer buffer, which no other rank's exceeds.
int most_blocks(const CollectiveCall& call, int ranks) {
  const BufferShape shape = buffer_shape(call.collective, ranks, call.root, call.root);
  return std::max(shape.input_blocks, shape.output_blocks);
}

size_t count_for_proof(const CollectiveCall& call, int ranks) {
  const int blocks = most_blocks(call, ranks);
  const size_t most = Proof::kMostBytes / size_of(call.type) / static_cast<size_t>(blocks);
  const size_t period = alignment_period(call.type, ranks / blocks);
  return call.count <= most ? call.count : ((most / period - 1) * period) + (call.count % period);
}

}  // namespace

std::string Proof::describe_error(size_t element) const {
  const std::string reduction = is_reducing(data.collective) ? std::string(" with ") + name_of(data.op.announced) : "";
  return "Theseus's kernels gave a wrong result on test data: rank " + std::to_string(data.rank) + ", element " +
         std::to_string(element) + " of " + name_of(data.collective) + " of " + std::to_string(data.count) + " " +
         name_of(data.type) + reduction + ", by the plan '" + plan + "'; run `theseus check` on these hosts";
}

PlanProofs::Key PlanProofs::key_of(const CollectiveCall& call, const ResolvedOp& op, const KnownPlan& plan) const {
  const size_t count = count_for_proof(call, team_.ranks);
  const size_t period = alignment_period(call.type, team_.ranks / most_blocks(call, team_.ranks));
  return {plan.tag, call.type, op.announced, std::bit_width(count), count % period != 0};
}

Result<DueProof> PlanProofs::prepare(const CollectiveCall& call, const ResolvedOp& op, const KnownPlan& plan) {
  CollectiveCall shortened = call;
  shortened.count = count_for_proof(call, team_.ranks);
  auto proof = std::make_shared<Proof>();
  proof->data = {call.collective, call.type, exact_op(op, call.type), shortened.count, call.root, team_.rank,
                 team_.ranks,     ++rounds_};
  proof->plan = plan.label;
  const std::optional<bool> as_called =
      is_in_place(call, buffer_shape(call.collective, team_.ranks, call.root, team_.rank));
  if (as_called.has_value() && call.collective != Collective::AllToAll) {
    proof->in_place = {*as_called, plan.any_placement ? !*as_called : *as_called};
  }
  Result<ResourceTree::Lease> lease =
      allocate_(shortened, op, plan, std::max(proof->data.input_bytes(), proof->data.output_bytes()));
  if (!lease.ok()) return lease.status();
  return DueProof{std::move(proof), &plan, std::move(*lease)};
}

Admission PlanProofs::admit(const CollectiveCall& call, const ResolvedOp& op, const KnownPlan& plan, bool may_launch) {
  if (has_banned_) return Admission::Refused;
  if (is_proved(call, op, plan)) return Admission::Granted;
  if (!may_launch) return Admission::Pending;
  const auto [found, is_new] = attempts_.try_emplace(key_of(call, op, plan), Attempt{Preparation(rounds_ + 1)});
  Attempt& attempt = found->second;
  attempt.idle_contexts = 0;
  if (is_new) {
    Result<DueProof> prepared = prepare(call, op, plan);
    if (prepared.ok()) {
      attempt.prepared = std::move(*prepared);
    } else {
      warn_of_preparation(team_.rank, {.name = plan.label, .published = true}, prepared.status());
    }
    attempt.step.finish(prepared.ok());
    is_offered_ = false;
  } else if (attempt.step.is_ready()) {
    attempt.step = Preparation(++rounds_);
    attempt.launched = attempt.prepared.proof;
    due_.push_back(std::exchange(attempt.prepared, {}));
  }
  return attempt.step.admission();
}

Status PlanProofs::prove_now(const CollectiveCall& call, const ResolvedOp& op, const KnownPlan& plan) {
  Result<DueProof> prepared = prepare(call, op, plan);
  if (!prepared.ok()) return prepared.status();
  prepared->proof->is_fatal = true;
  due_.push_back(std::move(*prepared));
  proved_.insert(key_of(call, op, plan));
  return {};
}

bool PlanProofs::poll() {
  for (auto& [key, attempt] : attempts_) {
    if (attempt.step.has_own_outcome() || attempt.launched->outcome == Proof::Outcome::Open) continue;
    attempt.step.finish(attempt.launched->outcome == Proof::Outcome::Right);
    is_offered_ = false;
  }
  return !std::exchange(is_offered_, true);
}

void PlanProofs::offer(TrialTimes& times) const {
  for (const auto& [key, attempt] : attempts_) attempt.step.offer(times);
}

void PlanProofs::follow(const TrialTimes& agreed) {
  for (auto& [key, attempt] : attempts_) {
    attempt.step.follow(agreed);
    if (attempt.step.is_pending()) continue;
    if (attempt.launched == nullptr) {
      if (!attempt.step.is_ready()) attempt.prepared = {};
    } else if (attempt.step.is_ready()) {
      proved_.insert(key);
    } else if (!std::exchange(has_banned_, true) && team_.rank == 0) {
      warn_user("the plan '" + attempt.launched->plan +
                "' is banned for a wrong result on test data. This communicator of " + std::to_string(team_.ranks) +
                " ranks tries no other, and runs on the real NCCL wherever it can");
    }
  }
  std::erase_if(attempts_,
                [this](const auto& entry) { return !entry.second.step.is_pending() && proved_.contains(entry.first); });
}

void PlanProofs::expire() {
  constexpr int kMostIdleContexts = 4;
  for (auto& [key, attempt] : attempts_) attempt.idle_contexts += attempt.step.is_ready() ? 1 : 0;
  std::erase_if(attempts_, [](const auto& entry) { return entry.second.idle_contexts > kMostIdleContexts; });
}

void PlanProofs::release() {
  std::erase_if(attempts_, [](const auto& entry) { return entry.second.launched == nullptr; });
  is_offered_ = false;
}

}  // namespace theseus
