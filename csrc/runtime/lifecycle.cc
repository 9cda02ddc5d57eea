// Handles of communicators: making them (init, split, shrink, grow) and ending them (finalize, destroy, abort, revoke,
// exit).
#include <sched.h>

#include <cstdlib>
#include <unordered_set>
#include <utility>

#include "base/env.h"
#include "base/os/fork.h"
#include "net/rendezvous/rendezvous.h"
#include "runtime/communicator.h"
#include "runtime/group.h"
#include "runtime/impl.h"
#include "runtime/joins.h"

namespace theseus {
namespace {

// An abort does not wait for peers, but what finished kernels have sent should not be lost for want of a moment.
constexpr double kAbortDrainSeconds = 0.5;

struct LiveHandles {
  std::mutex mutex;
  std::unordered_set<const void*> handles;
};

// Never destroyed: handles may be used by other static destructors.
LiveHandles& live() {
  static LiveHandles& instance = *new LiveHandles;
  return instance;
}

// Only says how the ranks will have ended: they leave when their connections close, so that exit handlers and static
// destructors that run later may still communicate.
void announce_process_exit(int status, void*) {
  if (is_forked_child()) return;
  std::unique_lock lock(live().mutex, std::defer_lock);
  // exit() may come from a signal handler that interrupted the lock's holder.
  for (const Deadline deadline = Deadline::after(1); !lock.try_lock(); sched_yield()) {
    if (deadline.expired()) return;
  }
  for (const void* handle : live().handles) {
    CommunicatorAccess::impl(*static_cast<Communicator*>(const_cast<void*>(handle))).announce_exit(status & 0xff);
  }
}

}  // namespace

Communicator::Communicator(int ranks, int rank, CommConfig config)
    : rank_(rank), ranks_(ranks), config_(std::move(config)), impl_(std::make_unique<Impl>(this)) {}

Communicator::~Communicator() { magic_ = 0; }

Communicator* CommunicatorAccess::make(int ranks, int rank, const CommConfig& config) {
  [[maybe_unused]] static const int registered = on_exit(announce_process_exit, nullptr);
  auto* communicator = new Communicator(ranks, rank, config);
  const std::lock_guard lock(live().mutex);
  live().handles.insert(communicator);
  return communicator;
}

void CommunicatorAccess::set_shape(Communicator& communicator, int ranks, int rank) {
  communicator.ranks_ = ranks;
  communicator.rank_ = rank;
}

bool CommunicatorAccess::forget(Communicator* communicator) {
  const std::lock_guard lock(live().mutex);
  return live().handles.erase(communicator) > 0;
}

void CommunicatorAccess::remove(Communicator* communicator) {
  forget(communicator);
  delete communicator;
}

bool Communicator::is_live(const void* handle) {
  const std::lock_guard lock(live().mutex);
  return live().handles.contains(handle);
}

Result<UniqueId> Communicator::create_unique_id() {
  THESEUS_TRY(check_not_forked());
  return theseus::create_unique_id();
}

namespace {

// Runs `join` for a new handle: at once, at the end of the group, or on the communicator's own thread.
Result<Communicator*> begin(Communicator* communicator, std::function<Status()> join) {
  Communicator::Impl& impl = CommunicatorAccess::impl(*communicator);
  const auto noted = [&impl, join = std::move(join)] {
    Status status = join();
    if (!status.ok()) impl.set_failure(status);
    return status;
  };
  if (!communicator->blocking()) {
    impl.outcome_due = true;
    impl.progress.submit(noted);
    return communicator;
  }
  if (group_depth() > 0) {
    GroupItem item{};
    item.communicator = communicator;
    item.kind = GroupItem::Kind::Join;
    item.join = noted;
    group_add(std::move(item));
    return communicator;
  }
  Status status = noted();
  if (status.ok()) return communicator;
  CommunicatorAccess::remove(communicator);
  return status;
}

}  // namespace

// With the GPU that the calling thread is on, where none is named: others may do the joining.
static Result<CommConfig> on_device(CommConfig config) {
  if (config.host_memory) config.device = -1;
  if (config.host_memory || config.device >= 0) return config;
  Result<int> device = device_of_thread();
  if (!device.ok()) return device.status();
  config.device = *device;
  return config;
}

Result<Communicator*> Communicator::init(const UniqueId& id, int ranks, int rank, const CommConfig& config) {
  if (ranks < 1)
    return Status::argument("a communicator of " + std::to_string(ranks) + " ranks: there must be at least 1");
  if (rank < 0 || rank >= ranks) {
    return Status::argument("rank " + std::to_string(rank) + " is out of range: there are " + std::to_string(ranks) +
                            " ranks, counted from 0");
  }
  THESEUS_TRY(check_not_forked());
  Result<CommConfig> placed = on_device(config);
  if (!placed.ok()) {
    if (ranks > 1) report_failed_start(id, rank, ranks, placed.status(), Deadline::after(settings::init_timeout()));
    return placed.status();
  }
  Communicator* communicator = CommunicatorAccess::make(ranks, rank, *placed);
  Impl& impl = CommunicatorAccess::impl(*communicator);
  return begin(communicator, [&impl, id] { return impl.join(id); });
}

Result<std::vector<Communicator*>> Communicator::init_all(int ranks, const std::vector<int>& devices,
                                                          bool host_memory) {
  if (ranks < 1)
    return Status::argument("a communicator of " + std::to_string(ranks) + " ranks: there must be at least 1");
  UniqueId id{};
  if (ranks > 1) {
    Result<UniqueId> created = create_fresh_unique_id();
    if (!created.ok()) return created.status();
    id = *created;
  }
  std::vector<Communicator*> communicators;
  for (int rank = 0; rank < ranks; ++rank) {
    CommConfig config;
    config.host_memory = host_memory;
    if (!host_memory) config.device = devices.empty() ? rank : devices[static_cast<size_t>(rank)];
    communicators.push_back(CommunicatorAccess::make(ranks, rank, config));
  }
  std::vector<Join> joins;
  for (Communicator* communicator : communicators) {
    Impl& impl = CommunicatorAccess::impl(*communicator);
    joins.push_back({&impl, [&impl, &id] { return impl.join(id); }});
  }
  Status status = run_joins(joins);
  if (status.ok()) return communicators;
  for (Communicator* communicator : communicators) CommunicatorAccess::remove(communicator);
  return status;
}

// A child works on the same memory as its parent, whatever thread makes it.
CommConfig Communicator::child_config(const CommConfig* config) const {
  CommConfig own = config != nullptr ? *config : config_;
  own.device = config_.device;
  own.host_memory = config_.host_memory;
  return own;
}

Result<Communicator*> Communicator::split(int color, int key, const CommConfig* config) {
  if (color < -1) {
    return Status::argument("split color " + std::to_string(color) +
                            " is negative: use NCCL_SPLIT_NOCOLOR (-1) to stay out");
  }
  THESEUS_TRY(impl_->derivable());
  Communicator* child = CommunicatorAccess::make(1, 0, child_config(config));
  Impl& parent = *impl_;
  Impl& impl = CommunicatorAccess::impl(*child);
  const auto join = [&parent, &impl, color, key] { return impl.join_split(parent, color, key); };
  if (color >= 0) return begin(child, join);
  // Takes part in the exchange, and gets nothing.
  if (blocking() && group_depth() > 0) {
    GroupItem item{};
    item.communicator = child;
    item.kind = GroupItem::Kind::Join;
    item.join = join;
    item.keep = std::shared_ptr<Communicator>(child, CommunicatorAccess::remove);
    group_add(std::move(item));
    return nullptr;
  }
  Status status = join();
  CommunicatorAccess::remove(child);
  if (!status.ok()) return status;
  return nullptr;
}

Result<Communicator*> Communicator::shrink(const std::vector<int>& excluded, const CommConfig* config, bool abort) {
  std::unordered_set<int> out;
  for (const int rank : excluded) {
    if (rank < 0 || rank >= ranks_)
      return Status::argument("rank " + std::to_string(rank) + " to exclude does not exist");
    if (!out.insert(rank).second) return Status::argument("rank " + std::to_string(rank) + " is excluded twice");
  }
  if (out.contains(rank_))
    return Status::argument("an excluded rank must not call shrink (this is rank " + std::to_string(rank_) + ")");
  if (abort) {
    // Ranks that still wait for this one are told the cause of the trouble, where that is known.
    const std::optional<Departures::Entry> lost =
        impl_->someone_left ? impl_->departures->first_abnormal() : std::nullopt;
    (void)impl_->stop(
        lost.has_value() ? lost->message : own_rank_name(rank_) + " aborted its calls to shrink the communicator",
        Status::usage("this communicator was shrunk with abort"));
    impl_->close_links();
  } else {
    THESEUS_TRY(impl_->derivable());
  }
  std::vector<int> survivors;
  int own = 0;
  for (int rank = 0; rank < ranks_; ++rank) {
    if (rank == rank_) own = static_cast<int>(survivors.size());
    if (!out.contains(rank)) survivors.push_back(rank);
  }
  const int generation = impl_->shrinks++;
  Communicator* child = CommunicatorAccess::make(static_cast<int>(survivors.size()), own, child_config(config));
  Impl& parent = *impl_;
  Impl& impl = CommunicatorAccess::impl(*child);
  return begin(child,
               [&parent, &impl, survivors, generation] { return impl.join_shrink(parent, survivors, generation); });
}

Result<UniqueId> Communicator::create_grow_id() {
  const std::lock_guard lock(impl_->grow_mutex);
  if (impl_->grow_id.has_value()) {
    return Status::usage("the last id of this communicator has not been used yet: call ncclCommGrow first");
  }
  Result<UniqueId> id = create_unique_id();
  if (id.ok()) impl_->grow_id = *id;
  return id;
}

Result<Communicator*> Communicator::grow(int ranks, const UniqueId* id, const CommConfig* config) {
  if (ranks <= ranks_) {
    return Status::argument("a communicator of " + std::to_string(ranks_) + " ranks cannot grow to " +
                            std::to_string(ranks) + ": nRanks must be above the present number");
  }
  THESEUS_TRY(impl_->derivable());
  const std::optional<UniqueId> passed = id == nullptr ? std::nullopt : std::optional(*id);
  std::unique_lock lock(impl_->grow_mutex);
  const std::optional<UniqueId> created = std::exchange(impl_->grow_id, std::nullopt);
  lock.unlock();
  Communicator* child = CommunicatorAccess::make(ranks, rank_, child_config(config));
  Impl& parent = *impl_;
  Impl& impl = CommunicatorAccess::impl(*child);
  return begin(child, [&parent, &impl, passed, created] { return impl.join_grow(parent, passed, created); });
}

Status Communicator::finalize() {
  const Phase phase = impl_->phase.load();
  if (phase == Phase::Finalized) return Status::usage("this communicator was finalized before");
  return impl_->leave("finalized its communicator");
}

Status Communicator::destroy(Communicator* communicator) {
  if (communicator == nullptr) return {};
  if (!CommunicatorAccess::forget(communicator)) {
    return Status::argument("this communicator was destroyed before, or never was one");
  }
  Status status;
  if (!is_forked_child()) {
    Impl& impl = CommunicatorAccess::impl(*communicator);
    const bool failed_before = impl.failed.load();
    if (impl.phase.load() != Phase::Finalized) status = impl.leave("destroyed its communicator");
    if (failed_before) status = {};  // was reported when it happened
    impl.progress.stop();
    delete communicator;
  }
  return status;
}

Status Communicator::abort(Communicator* communicator) {
  if (communicator == nullptr) return {};
  if (!CommunicatorAccess::forget(communicator)) {
    return Status::argument("this communicator was destroyed before, or never was one");
  }
  if (is_forked_child()) return {};
  Impl& impl = CommunicatorAccess::impl(*communicator);
  if (impl.phase.load() == Phase::Ready && impl.device != nullptr)
    impl.device->drain(Deadline::after(kAbortDrainSeconds));
  impl.aborted.store(true, std::memory_order_release);
  impl.set_failure(Status::usage("this communicator was aborted"));
  const Departure departure = impl.own_departure(Departure::Kind::Abnormal, "aborted its communicator");
  impl.announce_departure(departure);  // also ends the exchange of a split
  impl.progress.stop();
  impl.close_links();                  // whoever waits for peers sees `failed` and lets go of the lock
  impl.announce_departure(departure);  // of a join that has ended meanwhile
  delete communicator;
  return {};
}

Status Communicator::revoke() {
  if (impl_->phase.load() == Phase::Finalized) return Status::argument("this communicator was finalized");
  if (impl_->revoked.exchange(true)) return Status::argument("this communicator was revoked before");
  const Status revoked = Status::usage("this communicator was revoked by rank " + std::to_string(rank_));
  impl_->set_failure(revoked);
  if (impl_->phase.load() == Phase::Ready && impl_->control_plane != nullptr)
    impl_->control_plane->fail(revoked, /*revocation=*/true);
  return {};
}

}  // namespace theseus
