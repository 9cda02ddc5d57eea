#include "engines/set/data_path.h"

#include <algorithm>
#include <mutex>

#include "base/env.h"
#include "base/notice.h"
#include "engines/cuda/cuda_engine.h"
#include "engines/device_driver.h"
#include "engines/host/host_engine.h"
#include "engines/plans/load_plan.h"

namespace theseus {
namespace {

// docs/internals/selection.md says why HPDS is not the default everywhere.
Lowering lowering_for(const Team& team, bool on_host) {
  constexpr int kMostRanksForHpds = 8;
  const bool is_level = team.on_one_host() && team.ranks <= kMostRanksForHpds;
  const std::string& wanted = team.agreed.scheduling;
  if (!on_host) {
    static std::once_flag warned;
    const auto warn = [] {
      warn_of_setting("THESEUS_SCHEDULING has no effect on GPUs, whose plans always run in slices");
    };
    if (wanted != "auto") std::call_once(warned, warn);
    return Lowering::PerConnection;
  }
  return wanted == "hpds" || (wanted == "auto" && is_level) ? Lowering::Hpds : Lowering::PerConnection;
}

void warn_if_order_overrules(const AgreedSettings& agreed, const Topology& topology) {
  Forced forced = agreed.forced;
  std::string overruled;
  for (const Collective collective : {Collective::AllReduce, Collective::ReduceScatter, Collective::Reduce}) {
    const auto is_set_aside = [&](FixedOrder fixed_order) {
      forced.fixed_order = fixed_order;
      return choose({collective, 0, summary_of(topology)}, forced).forced_set_aside;
    };
    if (is_set_aside(topology.fixed_order) && !is_set_aside(FixedOrder::None))
      overruled += (overruled.empty() ? "" : ", ") + std::string(name_of(collective));
  }
  if (overruled.empty()) return;
  warn_of_setting_once(agreed.algo + " is ignored for " + overruled +
                       ": it allows no algorithm that adds in the order of THESEUS_DETERMINISTIC on these hosts; "
                       "theseus explain lists those that do");
}

Forced forced_algorithms(const Team& team) {
  Forced forced = team.agreed.forced;
  forced.fixed_order = team.topology.fixed_order;
  if (forced.fixed_order != FixedOrder::None && team.rank == 0) warn_if_order_overrules(team.agreed, team.topology);
  return forced;
}

void warn_of_idle_tuner(const Team& team, bool adapts) {
  const bool only_file = team.settings.tune() != "on" && !team.settings.tune_file().empty();
  if (!only_file && (!team.tunes || adapts)) return;
  static std::once_flag warned;
  std::call_once(warned, warn_user,
                 only_file ? "THESEUS_TUNE_FILE has no effect without THESEUS_TUNE=1"
                           : "THESEUS_TUNE has no effect, since a rank has THESEUS_ADAPT=off");
}

// It has the call's signature, so ranks that wait in the one and in the other are not taken to be in different calls.
Request request_of_proof(DueProof due, const Request& call) {
  const KnownData& data = due.proof->data;
  Request request{.engine = EngineKind::Cuda,
                  .call = call.call,
                  .plan = due.plan,
                  .parts = due.lease.parts(),
                  .binding = call.binding,
                  .op = data.op,
                  .input_bytes = data.input_bytes(),
                  .output_bytes = data.output_bytes(),
                  .padded_count = due.plan->padded_count(data.count),
                  .stream = call.stream};
  request.binding.count = data.count;
  request.lease = std::move(due.lease);
  request.proof = std::move(due.proof);
  return request;
}

size_t resource_budget(const Team& team) { return static_cast<size_t>(team.settings.resource_bytes()); }

}  // namespace

DataPath::DataPath(const Team& team, const SharedParts& shared)
    : priority_(shared.priority),
      next_request_(shared.next_request),
      waiter_(team, shared.control, shared.departed, shared.state),
      parts_{team, shared.state, shared.control, shared.departed, waiter_, telemetry_},
      plans_(std::make_unique<PlanStore>(team)) {}

void DataPath::open_on_host(bool host_memory) {
  engine_ = make_host_engine(parts_, *plans_, resource_budget(parts_.team), HostBufferCheck(host_memory));
}

Status DataPath::open_on_gpu(cuda::Driver& driver, int device, const Deadline& deadline) {
  Result<std::unique_ptr<StreamEngine>> opened =
      open_cuda_engine(parts_, *plans_, resource_budget(parts_.team), driver, device, deadline);
  if (!opened.ok()) return opened.status();
  streams_ = opened->get();
  engine_ = std::move(*opened);
  return {};
}

bool DataPath::has_agent() const { return adaptation() != nullptr && settings::job_log().empty(); }

Status DataPath::start(const std::string& name, std::unique_ptr<TuningStore> tuning) {
  const Team& team = parts_.team;
  Forced forced = forced_algorithms(team);
  THESEUS_TRY(context_.start(streams_ == nullptr ? nullptr : streams_->size_check()));
  const std::shared_ptr<Adaptation>& adaptation = context_.adaptation();
  if (adaptation != nullptr) plans_->use_context(*adaptation);
  if (team.rank == 0 && team.ranks > 1) warn_of_idle_tuner(team, adaptation != nullptr);
  telemetry_.start(Trace::open(team.rank, name.empty() ? team.id.to_string().substr(0, 8) : name),
                   has_agent() ? RankReport::start(team.id, name, team.rank, team.topology, adaptation) : nullptr);
  PlanSelector::Settings selection{std::move(forced), lowering_for(team, streams_ == nullptr), std::move(tuning),
                                   [this](void* stream) { return streams_ == nullptr || streams_->can_time(stream); }};
  if (has_kernels(team.library) || (streams_ != nullptr && team.tunes))
    selection.prepare_proof = [this](size_t bytes) { return streams_->prepare_proof(bytes); };
  selector_ = std::make_unique<PlanSelector>(team, std::move(selection), adaptation.get(), *plans_,
                                             engine_->resources(), telemetry_);
  waiter_.configure();
  if (streams_ != nullptr) streams_->start();
  next_event_ = context_.next_event();
  return {};
}

void DataPath::use_nccl() { context_.adaptation()->fail_open(); }

bool DataPath::wants_relays() const {
  return streams_ != nullptr || parts_.team.tunes || selector_->all_to_all().is_relay_forced() ||
         adaptation()->sees_published();
}

void DataPath::follow_context_from_now() {
  if (adaptation() != nullptr) context_.adaptation()->keep_active();
}

Status DataPath::finish() {
  context_.finish();
  return engine_->flush();
}

void DataPath::stop() {
  if (streams_ != nullptr) streams_->stop();
  telemetry_.stop();
  context_.close();
}

Result<Request> DataPath::select(const CheckedCollective& collective) {
  CollectiveCall call = collective.call;
  THESEUS_TRY(parts_.departed.check_receivers(call));
  follow_context_from_now();
  THESEUS_TRY(handle_events());
  if (streams_ == nullptr && collective.exchanges_in_place()) {
    const auto* const input = static_cast<const char*>(call.send);
    collective.input_copy.assign(input,
                                 input + call.count * size_of(call.type) * static_cast<size_t>(parts_.team.ranks));
    call.send = collective.input_copy.data();
  }
  PlanSelector::Selected selected;
  if (call.count == 0) {
    selected.selection.tag.signature = {.root = call.root,
                                        .collective = call.collective,
                                        .type = call.type,
                                        .op = collective.op.announced,
                                        .rank = static_cast<int16_t>(parts_.team.rank)};
  } else if (Result<PlanSelector::Selected> found = selector_->select(call, collective.op, next_request_); found.ok()) {
    selected = std::move(*found);
  } else {
    // Ranks whose calls are queued already must hear of it, or they would wait in their kernels.
    return streams_ == nullptr ? found.status() : parts_.control.fail(found.status());
  }
  Request request{.engine = selected.selection.on_nccl ? EngineKind::Nccl : kind(), .call = &collective};
  bind(call, selected.selection, request);
  request.lease = std::move(selected.lease);
  for (DueProof& due : selected.proofs) request.proofs.push_back(request_of_proof(std::move(due), request));
  if (streams_ != nullptr) THESEUS_TRY(streams_->prepare(request));
  return request;
}

Result<Request> DataPath::select_on_nccl(const CheckedCollective& collective) {
  THESEUS_TRY(handle_events());
  const PlanSelector::Selected selected = selector_->select_on_nccl(collective.call, collective.op, next_request_);
  Request request{.engine = EngineKind::Nccl, .call = &collective};
  bind(collective.call, selected.selection, request);
  return request;
}

Result<Request> DataPath::select(const CheckedAllToAllV& call) {
  Result<AllToAllChoice> choice = begin_all_to_all(call.type);
  if (!choice.ok()) return choice.status();
  return Request{.engine = kind(), .call = &call, .all_to_all = std::move(*choice)};
}

// Ranks may have described the same bytes by different types.
Result<Request> DataPath::select_voted(const CheckedAllToAllV& call, const AgreedCounts& counts, bool on_nccl,
                                       const std::function<Status()>& allocate) {
  const uint64_t id = next_request_;
  Result<AllToAllChoice> choice = begin_all_to_all(DataType::Uint8, /*voted=*/true);
  if (!choice.ok()) return choice.status();
  RelayChoice relayed = selector_->select_relays(*choice, counts, id, on_nccl, allocate);
  return Request{.engine = on_nccl ? EngineKind::Nccl : kind(),
                 .call = &call,
                 .all_to_all = std::move(*choice),
                 .relayed = std::move(relayed)};
}

Status DataPath::run(Request& request) {
  if (request.is_collective()) return request.plan == nullptr ? Status() : run_collective(request);
  const std::unique_ptr<Batch> batch = engine_->new_batch();
  const uint32_t id = request.all_to_all.id;  // 0 for a send or a receive
  THESEUS_TRY(batch->add(std::move(request)));
  if (id != 0) telemetry_.first_instruction(id);
  set_priority_of_call();
  THESEUS_TRY(batch->start());
  const Status status = waiter_.complete(*batch);
  end_yielding();
  batch->finish(status.ok());
  return status.ok() ? status : parts_.control.abandon(status);
}

Status DataPath::start_group(Batch& batch) {
  if (selector_->all_to_all().relays()) {
    batch.allow_request(next_request_, [this] { return begin_all_to_all(DataType::Uint8); });
  }
  return batch.start();
}

Result<AllToAllChoice> DataPath::begin_all_to_all(DataType type, bool voted) {
  if (!voted || !adaptation()->sees_published()) follow_context_from_now();
  THESEUS_TRY(handle_events());
  Result<AllToAllChoice> choice = selector_->all_to_all().select(type, next_request_, voted);
  if (!choice.ok()) return choice;
  parts_.state.calls().enter({.collective = Collective::AllToAllV, .type = type, .request = take_request_id()});
  return choice;
}

Status DataPath::handle_due_events() {
  THESEUS_TRY(parts_.state.usable());
  const uint64_t id = next_request_;
  const uint64_t next_sample = telemetry_.sample(id) - (id - position_);
  const Result<bool> changed = context_.arrive(position_, id);
  if (!changed.ok()) return changed.status();
  if (*changed) selector_->invalidate();
  selector_->follow_trials();
  next_event_ = std::min(context_.next_event(), next_sample);
  return {};
}

void DataPath::set_priority(const CoflowTag& tag) {
  priority_.update(tag);
  if (std::exchange(urgency_, priority_.urgency()) != priority_.urgency()) engine_->set_urgency(urgency_);
}

Result<LoadedPlan> DataPath::load_plan(const std::string& file) {
  return load_plan_file(file, parts_.team, parts_.control, *plans_,
                        [this](const Plan& plan) { return engine_->check_plan(plan); });
}

}  // namespace theseus
