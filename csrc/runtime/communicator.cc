#include "runtime/communicator.h"

#include <algorithm>
#include <cstring>

#include "drivers/cuda/deferred_free.h"
#include "runtime/group.h"
#include "runtime/impl.h"
#include "transport/shm/shared_memory.h"

namespace theseus {

bool Communicator::in_progress() const { return !impl_->progress.idle(); }

Status Communicator::failure() const {
  return impl_->failed.load(std::memory_order_acquire) ? impl_->failure_status() : impl_->check_device();
}

Status Communicator::async_error() const {
  const bool busy = !blocking() && in_progress();  // first: a call fails before it ends
  THESEUS_TRY(failure());
  if (busy) return in_progress_status();
  THESEUS_TRY(impl_->check_lost_ranks());
  return failure();  // of a kernel that has ended meanwhile
}

Status Communicator::Impl::conclude(Work& work) {
  if (!self->blocking()) {
    outcome_due = true;
    return in_progress_status();
  }
  (void)work.wait(-1);
  if (work.done()) return work.status();
  Status status = interrupt();
  (void)work.wait(-1);  // it uses the caller's buffers until it has failed
  close_links();
  return status;
}

Status Communicator::Impl::drain() {
  if (progress.drain()) return {};
  Status status = interrupt();
  progress.drain();
  close_links();
  return status;
}

Status Communicator::submit(const CollectiveCall& call) {
  Impl& impl = *impl_;
  if (group_depth() == 0 && config_.blocking && impl.progress.idle()) [[likely]] {
    const std::lock_guard lock(impl.running);
    return impl.run(call);
  }
  Result<ResolvedOp> op = impl.check(call);
  if (!op.ok()) return group_depth() > 0 ? group_error(op.status()) : op.status();
  if (group_depth() > 0) {
    GroupItem item{};
    item.communicator = this;
    item.kind = GroupItem::Kind::Collective;
    item.collective = call;
    item.op = *op;
    group_add(std::move(item));
    return {};
  }
  return impl.conclude(*submit_async(call));
}

std::shared_ptr<Work> Communicator::submit_async(const CollectiveCall& call) {
  Impl& impl = *impl_;
  Result<ResolvedOp> op = impl.check(call);
  if (!op.ok()) return finished_work(op.status());
  return impl.progress.submit([&impl, call, op = *op] {
    const std::lock_guard lock(impl.running);
    return impl.run(call, op);
  });
}

Status Communicator::Impl::check_all_to_all_v(const AllToAllVCall& call) const {
  if (static_cast<int>(call.type) >= kDataTypes) return Status::argument("this datatype does not exist");
  if (call.send_counts == nullptr || call.recv_counts == nullptr || call.send_offsets == nullptr ||
      call.recv_offsets == nullptr) {
    return Status::argument("all-to-all with uneven splits needs counts and offsets");
  }
  for (int rank = 0; rank < self->ranks(); ++rank) {
    if (call.send_counts[rank] > 0 && call.send == nullptr)
      return Status::argument("sendbuff is NULL, but there is something to send");
    if (call.recv_counts[rank] > 0 && call.recv == nullptr)
      return Status::argument("recvbuff is NULL, but there is something to receive");
  }
  const auto any = [this](const size_t* counts) {
    return std::any_of(counts, counts + self->ranks(), [](size_t c) { return c > 0; });
  };
  if (any(call.send_counts)) THESEUS_TRY(check_buffer("sendbuff", call.send));
  return any(call.recv_counts) ? check_buffer("recvbuff", call.recv) : Status();
}

Status Communicator::all_to_all_v(const AllToAllVCall& call) {
  Impl& impl = *impl_;
  THESEUS_TRY(impl.check_all_to_all_v(call));
  if (group_depth() > 0) return group_error(Status::usage("all-to-all with uneven splits cannot be part of a group"));
  if (blocking() && impl.progress.idle()) {
    const std::lock_guard lock(impl.running);
    return impl.run_all_to_all_v(call);
  }
  return impl.conclude(*all_to_all_v_async(call));
}

std::shared_ptr<Work> Communicator::all_to_all_v_async(const AllToAllVCall& call) {
  Impl& impl = *impl_;
  if (Status status = impl.check_all_to_all_v(call); !status.ok()) return finished_work(status);
  std::vector<size_t> counts;
  for (const size_t* array : {call.send_counts, call.send_offsets, call.recv_counts, call.recv_offsets}) {
    counts.insert(counts.end(), array, array + ranks_);
  }
  return impl.progress.submit([&impl, call, counts = std::move(counts), n = static_cast<size_t>(ranks_)] {
    AllToAllVCall own = call;
    own.send_counts = counts.data();
    own.send_offsets = counts.data() + n;
    own.recv_counts = counts.data() + 2 * n;
    own.recv_offsets = counts.data() + 3 * n;
    const std::lock_guard lock(impl.running);
    return impl.run_all_to_all_v(own);
  });
}

Status Communicator::Impl::check_point_to_point(const PointToPoint& operation) const {
  if (static_cast<int>(operation.type) >= kDataTypes) return Status::argument("this datatype does not exist");
  if (operation.peer < 0 || operation.peer >= self->ranks()) {
    return Status::argument("peer " + std::to_string(operation.peer) + " is not a rank of this communicator of " +
                            std::to_string(self->ranks()));
  }
  if (operation.count == 0) return {};
  if (operation.data == nullptr) return Status::argument("the buffer is NULL, but count is not 0");
  return check_buffer(operation.sends ? "sendbuff" : "recvbuff", operation.data);
}

namespace {

Communicator::Impl::PointToPoint point_to_point(bool sends, const void* data, size_t count, DataType type, int peer,
                                                void* stream = nullptr) {
  const size_t element = static_cast<int>(type) < kDataTypes ? size_of(type) : 1;
  return {sends, const_cast<void*>(data), count * element, count, type, peer, stream};
}

}  // namespace

class PointToPointEntry {
 public:
  static Status run(Communicator& communicator, const Communicator::Impl::PointToPoint& operation) {
    Communicator::Impl& impl = CommunicatorAccess::impl(communicator);
    if (Status status = impl.check_point_to_point(operation); !status.ok()) {
      return group_depth() > 0 ? group_error(status) : status;
    }
    if (group_depth() > 0) {
      GroupItem item{};
      item.communicator = &communicator;
      item.kind = GroupItem::Kind::PointToPoint;
      item.point_to_point = operation;
      group_add(std::move(item));
      return {};
    }
    if (communicator.blocking() && impl.progress.idle()) {
      const std::lock_guard lock(impl.running);
      return impl.run_point_to_point(operation);
    }
    return impl.conclude(*enqueue(communicator, operation));
  }

  static std::shared_ptr<Work> enqueue(Communicator& communicator, const Communicator::Impl::PointToPoint& operation) {
    Communicator::Impl& impl = CommunicatorAccess::impl(communicator);
    if (Status status = impl.check_point_to_point(operation); !status.ok()) return finished_work(status);
    return impl.progress.submit([&impl, operation] {
      const std::lock_guard lock(impl.running);
      return impl.run_point_to_point(operation);
    });
  }
};

Status Communicator::send(const void* data, size_t count, DataType type, int peer, void* stream) {
  return PointToPointEntry::run(*this, point_to_point(true, data, count, type, peer, stream));
}

Status Communicator::recv(void* data, size_t count, DataType type, int peer, void* stream) {
  return PointToPointEntry::run(*this, point_to_point(false, data, count, type, peer, stream));
}

std::shared_ptr<Work> Communicator::send_async(const void* data, size_t count, DataType type, int peer) {
  return PointToPointEntry::enqueue(*this, point_to_point(true, data, count, type, peer));
}

std::shared_ptr<Work> Communicator::recv_async(void* data, size_t count, DataType type, int peer) {
  return PointToPointEntry::enqueue(*this, point_to_point(false, data, count, type, peer));
}

Status Communicator::barrier() {
  Impl& impl = *impl_;
  if (group_depth() > 0) return group_error(Status::usage("a barrier cannot be part of a group"));
  if (blocking() && impl.progress.idle()) {
    const std::lock_guard lock(impl.running);
    return impl.run_barrier();
  }
  return impl.conclude(*barrier_async());
}

std::shared_ptr<Work> Communicator::barrier_async() {
  Impl& impl = *impl_;
  return impl.progress.submit([&impl] {
    const std::lock_guard lock(impl.running);
    return impl.run_barrier();
  });
}

Result<int> Communicator::create_premulsum(DataType type, const void* scalar, bool pointed) {
  if (static_cast<int>(type) >= kDataTypes) return Status::argument("this datatype does not exist");
  if (scalar == nullptr) return Status::argument("the scalar of PreMulSum is NULL");
  const std::lock_guard lock(impl_->ops_mutex);
  Impl::PremulSum op{type, {}, nullptr};
  if (pointed && impl_->device != nullptr) {
    op.scalar_at = scalar;
  } else {
    std::memcpy(op.scalar, scalar, size_of(type));
  }
  impl_->ops.emplace(impl_->next_op, op);
  return impl_->next_op++;
}

Status Communicator::destroy_op(int op) {
  if (op >= 0 && op <= static_cast<int>(RedOp::Avg))
    return Status::argument("a built-in reduction cannot be destroyed");
  const std::lock_guard lock(impl_->ops_mutex);
  if (impl_->ops.erase(op) == 0)
    return Status::argument("reduction " + std::to_string(op) + " is no handle of this communicator");
  return {};
}

void Communicator::set_timeout(double seconds) { impl_->timeout.store(seconds, std::memory_order_relaxed); }

void Communicator::record_tte(size_t capacity) {
  const std::lock_guard lock(impl_->running);
  impl_->tte = capacity == 0 ? nullptr : std::make_unique<TteRecorder>(capacity);
}

std::vector<TteSample> Communicator::take_tte() {
  const std::lock_guard lock(impl_->running);
  return impl_->tte == nullptr ? std::vector<TteSample>{} : impl_->tte->samples();
}

std::optional<ContextState> Communicator::context_state() const {
  if (impl_->phase.load(std::memory_order_acquire) == Phase::Joining || impl_->adaptation == nullptr) return {};
  return impl_->adaptation->state();
}

Explanation Communicator::explain(Collective collective, size_t count, DataType type, int root) const {
  Explanation explanation;
  if (impl_->plans == nullptr) return explanation;
  const Choice choice = impl_->plans->choose_for(collective, count, type, root);
  explanation.chosen = choice.algorithm;
  explanation.reason = choice.reason;
  if (impl_->adaptation != nullptr) {
    const std::lock_guard lock(impl_->running);
    const CollectiveCall call{.collective = collective, .count = count, .type = type, .root = root};
    const PolicyRequest request = impl_->plans->policy_request(call, RedOp::Sum);
    for (const ScheduleVerdict& verdict : impl_->adaptation->explain(request, impl_->next_request)) {
      explanation.candidates.push_back({verdict.name, verdict.usable, verdict.score, verdict.reason});
    }
    if (impl_->adaptation->has_schedules(collective)) {
      const int32_t id = impl_->adaptation->select(request, impl_->next_request).schedule;
      const auto schedule = id < 0 ? nullptr : impl_->adaptation->schedule(static_cast<uint32_t>(id));
      if (schedule != nullptr) {
        explanation.chosen = schedule->name;
        explanation.reason = "a schedule of the job's context, by its policy";
      }
    }
  }
  for (const Candidate& candidate : choice.candidates) {
    explanation.candidates.push_back({candidate.algorithm, candidate.usable, candidate.score, candidate.reason});
  }
  return explanation;
}

const CommId& Communicator::id() const { return impl_->id; }

bool Communicator::on_gpu() const {
  if (impl_->phase.load(std::memory_order_acquire) == Phase::Joining || impl_->device == nullptr) return false;
  return !impl_->device->device().driver().emulated();
}

bool Communicator::forwards() const {
  return impl_->phase.load(std::memory_order_acquire) != Phase::Joining && impl_->forwards;
}

std::vector<std::string> Communicator::describe_peers() const {
  std::vector<std::string> lines;
  for (size_t rank = 0; rank < impl_->peers.size(); ++rank) {
    const Peer& peer = impl_->peers[rank];
    std::string line = "rank " + std::to_string(rank) + ": " + peer.host_name + ", process " + std::to_string(peer.pid);
    if (impl_->links != nullptr) line += std::string(", ") + impl_->links->transport_to(static_cast<int>(rank));
    for (const Address& rail : peer.rails) line += ", " + rail.ip_string();
    lines.push_back(line);
  }
  return lines;
}

Result<void*> mem_alloc(size_t bytes) {
  Result<cuda::Driver*> driver = device_driver();
  if (!driver.ok()) return driver.status();
  if (*driver == nullptr) return SharedMemory::allocate(bytes);
  Result<int> device = (*driver)->current_device();
  if (!device.ok()) return device.status();
  return cuda::DeferredFreeList::of(**driver, *device).allocate(bytes);
}

Status mem_free(void* pointer) {
  Result<cuda::Driver*> driver = device_driver();
  if (!driver.ok()) return driver.status();
  if (*driver == nullptr) return SharedMemory::free(pointer);
  Result<cuda::PointerInfo> info = (*driver)->pointer_info(pointer);
  if (!info.ok()) return info.status();
  cuda::DeferredFreeList& retired = cuda::DeferredFreeList::of(**driver, std::max(info->ordinal, 0));
  if (info->kind != cuda::PointerKind::Device || info->base != pointer || retired.holds(pointer)) {
    return Status::argument("this is no memory that ncclMemAlloc gave, or it was freed before");
  }
  retired.add_memory(pointer);
  return {};
}

}  // namespace theseus
