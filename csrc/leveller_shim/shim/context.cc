#include "leveller_shim/shim/context.h"

#include <array>
#include <atomic>
#include <cerrno>
#include <mutex>

#include "leveller_shim/shim/operations.h"

namespace theseus::rdma {
namespace {

// Few, and looked through at every post: the addresses lie side by side.
constexpr size_t kMaxContexts = 64;
std::array<std::atomic<const ibv_context*>, kMaxContexts> handles{};
std::array<Context*, kMaxContexts> contexts{};

// Never destroyed: threads outlive static destructors.
std::mutex& registry() {
  static std::mutex& mutex = *new std::mutex;
  return mutex;
}

}  // namespace

Context::Context(const VerbsLibrary& library, ibv_context* handle, uint64_t id)
    : library_(library), handle_(handle), id_(id), operations_(handle->ops), verbs_(library, handle), device_(verbs_) {}

void Context::take_over(const VerbsLibrary& library, ibv_context* handle) {
  static uint64_t opened = 0;
  const std::lock_guard lock(registry());
  for (size_t i = 0; i < kMaxContexts; ++i) {
    if (handles[i].load(std::memory_order_relaxed) != nullptr) continue;
    contexts[i] = new Context(library, handle, ++opened);
    handles[i].store(handle, std::memory_order_release);
    replace_operations(*handle, contexts[i]->extended_);
    return;
  }
}

void Context::give_back(ibv_context* handle) {
  const std::lock_guard lock(registry());
  for (size_t i = 0; i < kMaxContexts; ++i) {
    if (handles[i].load(std::memory_order_relaxed) != handle) continue;
    handles[i].store(nullptr, std::memory_order_relaxed);
    handle->ops = contexts[i]->operations_;
    delete contexts[i];
    return;
  }
}

Context* Context::of(const ibv_context* handle) {
  for (size_t i = 0; i < kMaxContexts; ++i) {
    if (handles[i].load(std::memory_order_acquire) == handle) return contexts[i];
  }
  return nullptr;
}

void Context::for_each(const std::function<void(Context&)>& visit) {
  const std::lock_guard lock(registry());
  for (size_t i = 0; i < kMaxContexts; ++i) {
    if (handles[i].load(std::memory_order_relaxed) == nullptr) continue;
    contexts[i]->mutex.lock_first();
    const std::lock_guard held(contexts[i]->mutex, std::adopt_lock);
    visit(*contexts[i]);
  }
}

void Context::add_queue(ibv_cq* queue, uint32_t spare) {
  const std::lock_guard lock(mutex);
  spare_[queue] = spare;
}

void Context::remove_queue(ibv_cq* queue) {
  const std::lock_guard lock(mutex);
  spare_.erase(queue);
  sections_.erase(queue);
  device_.remove_queue(queue);
}

void Context::add(ibv_qp* pair, const ibv_qp_cap& limits, bool all_signalled, bool spare, int refusal) {
  const std::lock_guard lock(mutex);
  const auto found = spare_.find(pair->send_cq);
  if (refusal == 0 && (found == spare_.end() || spare_.count(pair->recv_cq) == 0)) refusal = EOPNOTSUPP;
  if (refusal == 0 && (!spare || found->second == 0)) refusal = ENOSPC;
  if (refusal == 0) {
    --found->second;
    rooms_[pair->qp_num] = pair->send_cq;
  }
  device_.add(pair, limits, all_signalled, refusal);
}

void Context::remove(ibv_qp* pair) {
  const std::lock_guard lock(mutex);
  device_.remove(pair);
  sections_.erase(pair);
  const auto room = rooms_.find(pair->qp_num);
  if (room == rooms_.end()) return;
  if (const auto queue = spare_.find(room->second); queue != spare_.end()) ++queue->second;
  rooms_.erase(room);
}

std::mutex& Context::section_of(const void* object) {
  const std::lock_guard lock(mutex);
  return sections_[object];
}

}  // namespace theseus::rdma
