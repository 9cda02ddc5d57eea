#include "engines/host/host_engine.h"

#include <array>
#include <cstdlib>
#include <cstring>
#include <optional>
#include <utility>

#include "base/env.h"
#include "engines/device_driver.h"
#include "engines/host/execution/copy_choice.h"
#include "engines/host/execution/host_builder.h"
#include "engines/host/execution/shared_execution.h"
#include "engines/host/transfers/all_to_all_run.h"
#include "engines/host/transfers/full_group.h"
#include "kernels/reduce.h"
#include "observe/call_times.h"

namespace theseus {
namespace {

// Counts a request whose plan has run, and finishes its output.
inline void finish_request(const CommParts& parts, const Request& request) {
  parts.telemetry.count(request.signature().collective, request.bytes());
  if (!request.op.divide || request.output_bytes == 0) return;
  const Binding& binding = request.binding;
  divide_in_place(binding.type, binding.output, request.output_bytes / size_of(binding.type), parts.team.ranks);
}

// The id is a secret, so the agents get the beginning of its printed form. That is a hash, and worth keeping.
uint64_t label_of(const CommId& id) {
  thread_local std::array<std::pair<uint64_t, uint64_t>, 16> known{};
  auto& [key, label] = known[id.low % known.size()];
  if (std::exchange(key, id.low) != id.low) label = std::strtoull(id.to_string().substr(0, 16).c_str(), nullptr, 16);
  return label;
}

[[gnu::noinline]] void time_request(const Team& team, const Request& request, uint64_t begun_ns) {
  if (team.ranks == 1) return;
  add_call_time({label_of(team.id), begun_ns, now_ns(), request.bytes(), request.signature().request, team.rank,
                 team.ranks, request.signature().collective});
}

// What only communicators inside one host have.
struct OneHost {
  OneHost(const Team& team, std::vector<bool> same_process)
      : shared(*team.links->segment(), team.rank, team.ranks, std::move(same_process), team.topology.fixed_order),
        copies(*team.links->segment(), team.rank) {}

  SharedExecution shared;
  CopyChoice copies;
};

// Equal on all ranks.
bool has_choice_of_copies(const Request& request, const Program& program) {
  const KnownPlan& plan = *request.plan;
  return (plan.collective == Collective::AllGather || plan.collective == Collective::AllToAll) &&
         request.binding.count * size_of(request.binding.type) >= CopyChoice::kSmallestBlock &&
         plan.origin == ScheduleOrigin::BuiltIn && plan.variant.piece_bytes == 0 && program.only_copies();
}

// A running collective. It first tries to work on the ranks' buffers directly, where that may pay; otherwise, or if the
// buffers turn out not to be shared, it runs its plan.
class CollectiveRun {
 public:
  // `one_host` is null unless all ranks are on one host. The request must not move until complete().
  CollectiveRun(const CommParts& parts, OneHost* one_host, Request& request)
      : parts_(parts), one_host_(one_host), request_(request), held_(host_resources(request.parts)) {
    Binding& binding = request.binding;
    if (request.op.scaled) binding.scalar = request.op.scalar;
    parts.waiter.set_collective(&binding.tag);
    if (request.timed || parts.telemetry.tracing() || times_calls()) [[unlikely]]
      begun_ns_ = now_ns();
    if (request.try_shared && one_host != nullptr && one_host->shared.due(binding.tag)) {
      shared_ = &one_host->shared;
      shared_->start({binding, request.signature().collective, request.signature().root, request.input_bytes,
                      request.output_bytes});
    } else if (request.padded_count != 0) [[unlikely]] {
      start_plan(request.plan->staging->enter(binding, request.padded_count, *held_.staging));
    } else {
      start_plan(binding);
    }
  }
  ~CollectiveRun() { parts_.waiter.set_collective(nullptr); }
  CollectiveRun(const CollectiveRun&) = delete;
  CollectiveRun& operator=(const CollectiveRun&) = delete;

  Advance advance() {
    if (shared_ != nullptr) {
      const Advance state = shared_->advance();
      if (state != Advance::Done || shared_->served()) return state;
      shared_ = nullptr;
      start_plan(request_.binding);
    }
    return held_.execution->advance();
  }
  void list_awaited(Awaited& awaited) {
    shared_ != nullptr ? shared_->list_awaited(awaited) : held_.execution->list_awaited(awaited);
  }
  const Status& status() const { return shared_ != nullptr ? shared_->status() : held_.execution->status(); }

  // After Done.
  void complete() {
    const Binding& binding = request_.binding;
    if (trial_begun_ns_ != 0) one_host_->copies.record(now_ns() - trial_begun_ns_);
    if (request_.padded_count != 0) [[unlikely]]
      request_.plan->staging->leave(binding, request_.padded_count, *held_.staging);
    if (begun_ns_ != 0) [[unlikely]] {
      if (request_.timed || parts_.telemetry.tracing()) parts_.telemetry.trace(request_.record(), begun_ns_, now_ns());
      time_request(parts_.team, request_, begun_ns_);
    }
    finish_request(parts_, request_);
  }

 private:
  void start_plan(const Binding& binding) {
    const Program& program = *held_.program;
    if (one_host_ == nullptr || !has_choice_of_copies(request_, program)) {
      return held_.execution->start(program, *held_.shape, binding);
    }
    const size_t block_bytes = binding.count * size_of(binding.type);
    const bool may_fetch =
        parts_.team.links->may_fetch() && held_.shape->chunk * held_.shape->element >= kSmallestFetch;
    const CopyChoice::Pick pick = one_host_->copies.next(request_.plan->collective, block_bytes, may_fetch);
    chosen_shape_ =
        shape_for(pick.way, program, {binding.count, parts_.team.links->slot_bytes(), binding.type, binding.op});
    if (pick.timed) trial_begun_ns_ = now_ns();
    held_.execution->start(program, *chosen_shape_, binding);
  }

  const CommParts& parts_;
  OneHost* const one_host_;
  Request& request_;
  const HostResources held_;
  SharedExecution* shared_ = nullptr;  // while it has the request
  uint64_t begun_ns_ = 0;              // 0: neither traced nor timed
  uint64_t trial_begun_ns_ = 0;        // 0: no trial of the CopyChoice
  std::optional<Shape> chosen_shape_;
};

class HostBatch final : public Batch {
 public:
  HostBatch(const CommParts& parts, OneHost* one_host, GroupHistory& history, NetworkPace& pace)
      : Batch(parts),
        one_host_(one_host),
        history_(history),
        pace_(pace),
        queues_(Routes(parts.team, parts.team.links.get())) {}

  void allow_request(uint64_t next_request, const BeginRequest& begin_request) override {
    next_request_ = next_request;
    begin_request_ = begin_request;
  }

  Advance advance() override {
    const Advance collectives = advance_collectives();
    if (collectives == Advance::Failed) return collectives;
    const Advance transfers = transfers_done_ ? Advance::Done : advance_transfers();
    return transfers == Advance::Failed ? transfers : both(collectives, transfers);
  }

  void list_awaited(Awaited& awaited) override {
    if (running_.has_value()) running_->list_awaited(awaited);
    if (all_to_all_.has_value()) all_to_all_->list_awaited(awaited);
    queues_.list_awaited(awaited);
  }

 private:
  void add_transfer(const PeerTransfer& transfer) override { transfers_.push_back(transfer); }
  void set_all_to_all(const AllToAllChoice& request) override { request_ = request; }

  void add_copy(void* to, const void* from, size_t bytes) override {
    if (bytes > 0) std::memmove(to, from, bytes);
  }

  Status begin() override {
    if (parts().telemetry.tracing()) begun_ns_ = now_ns();
    if (begin_request_ && requests().empty() && FullGroup::is_full(parts().team, transfers_)) {
      group_.emplace(parts().team, transfers_, next_request_, history_, queues_);
    } else {
      start_transfers(transfers_);
    }
    return {};
  }

  void start_transfers(std::span<const PeerTransfer> transfers) {
    if (request_.planner != nullptr) {
      all_to_all_.emplace(parts().team, request_, transfers, pace_, queues_);
    } else {
      for (const PeerTransfer& transfer : transfers) queues_.add(transfer);
    }
  }

  Advance advance_collectives() {
    for (bool completed_one = false; next_request() != nullptr; completed_one = true) {
      if (!running_.has_value()) running_.emplace(parts(), one_host_, *next_request());
      const Advance state = running_->advance();
      if (state == Advance::Failed) return fail(running_->status());
      if (state != Advance::Done) return completed_one ? Advance::Progressed : state;
      running_->complete();
      running_.reset();
      pop_request();
    }
    return Advance::Done;
  }

  // The queues go first: the group and the all-to-all wait for what they deliver.
  Advance advance_transfers() {
    Advance state = queues_.advance();
    if (state == Advance::Failed) return fail(queues_.status());
    if (group_.has_value()) {
      const Advance vote = advance_group(*group_);
      return vote == Advance::Failed ? vote : both(state, vote);
    }
    if (all_to_all_.has_value()) {
      const Advance relays = all_to_all_->advance();
      if (relays == Advance::Failed) return fail(all_to_all_->status());
      state = both(state, relays);
    }
    if (state == Advance::Done) end_transfers();
    return state;
  }

  // Never Done: the queues may have new work.
  Advance advance_group(FullGroup& group) {
    if (const Advance state = group.advance(); state != Advance::Done) return state;
    if (group.forms_all_to_all()) {
      Result<AllToAllChoice> request = begin_request_();
      if (!request.ok()) return fail(request.status());
      request_ = std::move(*request);
      record_all_to_all(request_, exchanged_bytes());
      start_transfers(group.remainders(request_.id));
    }
    group_.reset();
    return Advance::Progressed;
  }

  void end_transfers() {
    transfers_done_ = true;
    for (const PeerTransfer& transfer : transfers_) {
      if (transfer.channel == kPointToPointChannel) history_.ledger.record(transfer.sends, transfer.peer);
    }
    if (all_to_all_.has_value()) {
      all_to_all_->finish();
      if (all_to_all_->relayed()) record_relay();
    }
    if (begun_ns_ == 0) return;
    const uint64_t now = now_ns();
    for (const CallRecord& call : transfer_calls()) parts().telemetry.trace(call, begun_ns_, now);
  }

  OneHost* const one_host_;
  GroupHistory& history_;
  NetworkPace& pace_;
  std::optional<CollectiveRun> running_;
  std::vector<PeerTransfer> transfers_;
  TransferQueues queues_;
  uint64_t next_request_ = 0;
  BeginRequest begin_request_;      // empty: the transfers cannot become a request
  std::optional<FullGroup> group_;  // while it is open whether they do
  AllToAllChoice request_;
  std::optional<AllToAllRun> all_to_all_;  // where messages may be relayed
  bool transfers_done_ = false;
  uint64_t begun_ns_ = 0;  // 0: the transfers are not traced
};

class NoPorts final : public PortSource {
  Result<SendPort*> send_port(int, int, int) override { return Status::internal("one rank has no peers"); }
  Result<RecvPort*> recv_port(int, int, int) override { return Status::internal("one rank has no peers"); }
};

std::unique_ptr<OneHost> one_host_of(const Team& team) {
  if (!team.on_one_host()) return nullptr;
  std::vector<bool> same_process;
  same_process.reserve(team.peers.size());
  for (const Peer& peer : team.peers) same_process.push_back(peer.process == team.peers[team.rank].process);
  return std::make_unique<OneHost>(team, std::move(same_process));
}

class HostEngine final : public PlanEngine {
 public:
  HostEngine(const CommParts& parts, ScheduleSource& plans, size_t budget, const HostBufferCheck& check_buffer)
      : parts_(parts),
        links_(parts.team.links.get()),
        check_buffer_(check_buffer),
        one_host_(one_host_of(parts.team)),
        builder_(parts.team.rank, ports(), plans),
        resources_(builder_, budget),
        groups_{TransferLedger(parts.team.rank, parts.team.ranks)} {}

  Status check_buffer(const char* name, const void* pointer, void* /*stream*/) const override {
    return check_buffer_(name, pointer);
  }
  ResourceTree& resources() override { return resources_; }
  Status check_plan(const Plan& plan) override {
    const auto built = Program::build(plan, parts_.team.rank, ports(), /*share_slots=*/false);
    if (links_ != nullptr) links_->lend();  // making ports has stopped the delivery of earlier messages
    return built.status();
  }

  [[gnu::flatten]] Status run(Request& request) override {
    parts_.telemetry.first_instruction(request.signature().request);
    const HostShape& shape = part_at<HostShape>(request.parts, Layer::Range);
    const bool plain = !request.op.scaled && !request.timed && !request.try_shared && request.padded_count == 0;
    if (shape.flat.empty() || !plain || parts_.telemetry.tracing()) return run_plan(request);
    const uint64_t begun_ns = times_calls() ? now_ns() : 0;
    FlatExecution running(shape.flat, shape.shape, request.binding);
    const Advance state = running.advance();
    if (state != Advance::Done || parts_.team.uses_network()) {
      if (const Status status = complete_flat(running, request); !status.ok()) return fail(request, status);
    }
    if (begun_ns != 0) [[unlikely]]
      time_request(parts_.team, request, begun_ns);
    finish_request(parts_, request);
    return {};
  }

  std::unique_ptr<Batch> new_batch() override {
    return std::make_unique<HostBatch>(parts_, one_host_.get(), groups_, pace_);
  }
  CollectiveCall barrier_call() override {
    return {.send = &barrier_byte_, .recv = &barrier_byte_, .count = 1, .type = DataType::Uint8};
  }
  void set_urgency(const Urgency& urgency) override {
    if (links_ != nullptr) links_->set_urgency(urgency);
  }
  Status flush() override {
    if (links_ == nullptr) return {};
    const double patience = parts_.team.peers[static_cast<size_t>(parts_.team.rank)].patience;
    return links_->flush(parts_.state.until_failed(Deadline::after(std::max(patience, settings::heartbeat_timeout()))));
  }

 private:
  [[gnu::noinline]] Status run_plan(Request& request) {
    CollectiveRun running(parts_, one_host_.get(), request);
    if (const Status status = parts_.waiter.complete(running); !status.ok()) return fail(request, status);
    running.complete();
    return {};
  }
  [[gnu::noinline]] Status complete_flat(FlatExecution& running, const Request& request) {
    parts_.waiter.set_collective(&request.binding.tag);
    Status status = parts_.waiter.complete(running);
    parts_.waiter.set_collective(nullptr);
    return status;
  }
  [[gnu::cold]] Status fail(const Request& request, const Status& status) {
    parts_.telemetry.count_failure(request.signature().collective);
    return parts_.control.abandon(status);
  }
  PortSource& ports() { return links_ != nullptr ? static_cast<PortSource&>(*links_) : no_ports_; }

  const CommParts parts_;
  Links* const links_;  // null with one rank
  NoPorts no_ports_;
  const HostBufferCheck check_buffer_;
  const std::unique_ptr<OneHost> one_host_;
  HostBuilder builder_;
  ResourceTree resources_;
  GroupHistory groups_;
  NetworkPace pace_;
  uint8_t barrier_byte_ = 0;
};

}  // namespace

Status HostBufferCheck::operator()(const char* name, const void* pointer) const {
  if (!gpus_.hold(pointer)) return {};
  if (host_memory_) {
    return Status::argument(std::string(name) + " is memory of a GPU, but this communicator was made with host_memory");
  }
  // A communicator that is still joining may yet get a GPU.
  if (const Result<cuda::Driver*> driver = required_driver(); !driver.ok() || *driver != nullptr)
    return driver.status();
  return Status::argument(std::string(name) +
                          " is memory of a GPU, but this communicator works on host memory: set THESEUS_DEVICE=cuda");
}

std::unique_ptr<PlanEngine> make_host_engine(const CommParts& parts, ScheduleSource& plans, size_t budget,
                                             const HostBufferCheck& check_buffer) {
  return std::make_unique<HostEngine>(parts, plans, budget, check_buffer);
}

}  // namespace theseus
