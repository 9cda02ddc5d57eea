#include "ranks/priority/coflow.h"

#include <string>

#include "base/rdma/fabric_classes.h"
#include "ranks/priority/coflow_place.h"
#include "ranks/priority/job_level.h"
#include "transport/rail/flow_page.h"

namespace theseus {

std::atomic<bool> priorities_set{false};
std::atomic<uint32_t> priority_changes{0};

namespace {

// In one struct, since each access to a thread_local costs a call.
struct Thread {
  CoflowTag tag;
  CoflowTag place;
};
constinit thread_local Thread thread;

std::atomic<int32_t> iteration{0};
std::atomic<bool> coflows_tagged{false};
std::atomic<bool> coflows_suspended{false};

// Requests read it atomically, so they never see half of a change.
struct Layout {
  uint16_t micro_batches = 1;
  uint16_t layers = 1;
  uint16_t in_flight = 1;
  uint8_t classes = kMaxClasses;
  CoflowOrder order = CoflowOrder::ByType;
};
std::atomic<Layout> layout{Layout{}};
std::atomic<JobLevel> job_level{JobLevel{}};
static_assert(std::atomic<Layout>::is_always_lock_free);

std::atomic<HandleLookup> handle_lookup{nullptr};

// Called after the setting is stored, so that a thread that sees the number also sees the setting.
void changed() { priority_changes.fetch_add(1, std::memory_order_release); }

void use(std::atomic<bool>& flag) {
  if (flag.load(std::memory_order_relaxed)) return;
  flag.store(true, std::memory_order_relaxed);
  changed();
}

MarkedClasses marked_classes() {
  const Layout now = layout.load(std::memory_order_relaxed);
  // Micro-batches that share bandwidth need no classes of their own.
  const int in_flight = now.order == CoflowOrder::ByType ? 1 : now.in_flight;
  const int levels = job_level.load(std::memory_order_relaxed).levels;
  int classes = coflows_in_use() && !coflows_suspended.load(std::memory_order_relaxed) ? now.classes : 1;
  // Folding keeps the right coflows apart, which spreading more classes over a short table would not.
  if (const int of_site = fabric_classes().count(); of_site > 0) {
    classes = std::min(classes, levels > 1 ? of_site / 2 : of_site);
  }
  return {levels, {now.micro_batches, now.layers, in_flight}, classes};
}

}  // namespace

Result<CoflowType> parse_coflow_type(std::string_view name) {
  if (const std::optional<CoflowType> type = coflow_type_of(name); type.has_value()) return *type;
  return Status::argument("bind_coflow: there is no type '" + std::string(name) + "'; there are ep, pp, dp and param");
}

CoflowTag exchange_coflow(const CoflowTag& tag) {
  Thread& here = thread;
  const CoflowTag before = here.tag;
  here.tag = tag;
  if (tag != CoflowTag{.iteration = tag.iteration}) use_coflows();  // an iteration alone is no tag
  return before;
}

CoflowTag exchange_place(const CoflowTag& place) {
  const CoflowTag before = thread.place;
  thread.place = place;
  use_coflows();
  return before;
}

CoflowTag refine_coflow(const CoflowTag& inner) { return exchange_coflow(merged(thread.tag, inner)); }

void use_coflows() {
  use(coflows_tagged);
  use(priorities_set);
}

bool coflows_in_use() { return coflows_tagged.load(std::memory_order_relaxed); }

void suspend_coflows(bool suspended) {
  if (coflows_suspended.exchange(suspended, std::memory_order_relaxed) != suspended) changed();
}

CoflowTag current_coflow() {
  const Thread& here = thread;
  CoflowTag tag = merged(here.place, here.tag);
  if (tag.iteration < 0) tag.iteration = iteration.load(std::memory_order_relaxed);
  return tag;
}

int32_t current_iteration() { return iteration.load(std::memory_order_relaxed); }

int32_t begin_iteration() { return iteration.fetch_add(1, std::memory_order_relaxed) + 1; }

Status configure_coflows(const PipelineShape& shape, int classes, CoflowOrder order) {
  const auto check = [](const char* name, int value, int most) -> Status {
    if (value >= 1 && value <= most) return {};
    return Status::argument(std::string(name) + " is " + std::to_string(value) + "; it must be 1 to " +
                            std::to_string(most));
  };
  THESEUS_TRY(check("micro_batches", shape.micro_batches, static_cast<int>(kMaxMicroBatches)));
  THESEUS_TRY(check("layers", shape.layers, static_cast<int>(kMaxLayers)));
  THESEUS_TRY(check("stages", shape.in_flight, static_cast<int>(kMaxMicroBatches)));
  THESEUS_TRY(check("classes", classes, kMaxClasses));
  layout.store({static_cast<uint16_t>(shape.micro_batches), static_cast<uint16_t>(shape.layers),
                static_cast<uint16_t>(shape.in_flight), static_cast<uint8_t>(classes), order},
               std::memory_order_relaxed);
  changed();
  return {};
}

void set_job_level(int level, int levels) {
  job_level.store({level, levels}, std::memory_order_relaxed);
  describe_job_level({level, levels});
  changed();
  use(priorities_set);
}

bool job_has_level() { return job_level.load(std::memory_order_relaxed).levels > 1; }

void set_handle_lookup(HandleLookup lookup) { handle_lookup.store(lookup, std::memory_order_relaxed); }

Communicator* communicator_of(void* handle) {
  const HandleLookup lookup = handle_lookup.load(std::memory_order_relaxed);
  return lookup == nullptr ? nullptr : lookup(handle);
}

// Braces evaluate the number first, so if a setting changes meanwhile, this ranking is not current().
Ranking::Ranking() : Ranking{priority_changes.load(std::memory_order_acquire), marked_classes()} {}

Ranking::Ranking(uint32_t changes, const MarkedClasses& marked)
    : changes_(changes),
      job_level_(job_level.load(std::memory_order_relaxed).level),
      suspended_(coflows_suspended.load(std::memory_order_relaxed)),
      order_(layout.load(std::memory_order_relaxed).order),
      classes_(marked.classes()) {
  // Not at the first tag, which may precede the settings that name the page's host, or a fork.
  if (coflows_in_use()) describe_coflows_in_use();
  for (int number = 0; number < classes_.count(); ++number) {
    marks_[static_cast<size_t>(number)] = marked.mark(job_level_, number);
    lowest_marks_[static_cast<size_t>(number)] = marked.mark(0, number);
  }
}

Urgency Ranking::of(uint64_t key) const {
  if (suspended_) key = coflow_key({});
  return {.job = job_number(),
          .job_level = job_level_,
          .key = key_in(order_, key),
          .mark = marks_[static_cast<size_t>(classes_.of(key))]};
}

Urgency Ranking::yielding(uint64_t key) const {
  Urgency urgency = of(key);
  urgency.job_level = 0;
  urgency.mark = lowest_marks_[static_cast<size_t>(classes_.of(key))];
  return urgency;
}

}  // namespace theseus
