// The functions that replace those of libibverbs. When preloaded, they take precedence in programs linked to it. A
// program that opens libibverbs itself looks them up by dlvsym, as NCCL does, so that is replaced too.
//
// The library has no version symbols, so it answers for every version, and names nothing else of libibverbs: a stand-in
// for the whole of it would have to export the private interface to providers of exactly the release that is installed.
#include <dlfcn.h>

#include <array>
#include <cerrno>
#include <cstring>
#include <mutex>
#include <string_view>

#include "base/os/fork.h"
#include "leveller_shim/shim/context.h"
#include "leveller_shim/shim/operations.h"
#include "leveller_shim/shim/worker.h"

using theseus::is_forked_child;
using theseus::VerbsLibrary;
using theseus::rdma::Context;
using theseus::rdma::kSpareCompletions;
using theseus::rdma::Worker;

namespace {

// Null in a forked child, where everything goes straight through.
Context* context_of(const ibv_context* handle) { return is_forked_child() ? nullptr : Context::of(handle); }

// A program may find these names with no libibverbs behind them.
template <typename Open>
ibv_context* open(const Open& call) {
  const VerbsLibrary* const library = VerbsLibrary::loaded();
  ibv_context* const opened = library == nullptr ? nullptr : call(*library);
  if (library == nullptr) errno = ENOSYS;
  if (opened != nullptr && !is_forked_child()) Context::take_over(*library, opened);
  return opened;
}

}  // namespace

extern "C" {

ibv_context* ibv_open_device(ibv_device* device) {
  return open([&](const VerbsLibrary& library) { return library.open_device(device); });
}

ibv_context* ibv_import_device(int descriptor) {
  return open([&](const VerbsLibrary& library) { return library.import_device(descriptor); });
}

int ibv_close_device(ibv_context* handle) {
  if (!is_forked_child()) Context::give_back(handle);
  Worker::wake();
  return VerbsLibrary::loaded()->close_device(handle);
}

ibv_cq* ibv_create_cq(ibv_context* handle, int entries, void* own, ibv_comp_channel* channel, int vector) {
  const auto create = VerbsLibrary::loaded()->create_cq;
  Context* const context = context_of(handle);
  ibv_cq* queue = context == nullptr ? nullptr : create(handle, entries + kSpareCompletions, own, channel, vector);
  const bool spare = queue != nullptr;
  if (!spare) queue = create(handle, entries, own, channel, vector);
  if (context != nullptr && queue != nullptr) context->add_queue(queue, spare ? kSpareCompletions : 0);
  return queue;
}

int ibv_destroy_cq(ibv_cq* queue) {
  if (Context* const context = context_of(queue->context); context != nullptr) context->remove_queue(queue);
  return VerbsLibrary::loaded()->destroy_cq(queue);
}

ibv_qp* ibv_create_qp(ibv_pd* domain, ibv_qp_init_attr* attributes) {
  const auto create = [&](ibv_qp_init_attr* wanted) { return VerbsLibrary::loaded()->create_qp(domain, wanted); };
  Context* const context = context_of(domain->context);
  return context == nullptr ? create(attributes) : theseus::rdma::create_pair(*context, attributes, 0, create);
}

int ibv_destroy_qp(ibv_qp* pair) {
  if (Context* const context = context_of(pair->context); context != nullptr) {
    context->remove(pair);
    Worker::wake();
  }
  return VerbsLibrary::loaded()->destroy_qp(pair);
}

int ibv_modify_qp(ibv_qp* pair, ibv_qp_attr* attributes, int mask) {
  Context* const context = context_of(pair->context);
  if (context == nullptr) return VerbsLibrary::loaded()->modify_qp(pair, attributes, mask);
  int error = 0;
  {
    const std::lock_guard lock(context->mutex);
    error = context->device().modify_qp(pair, attributes, mask);
  }
  if (error == 0 && (mask & IBV_QP_STATE) != 0) {
    // Pairs are reported to the agent once they are connected. One that only receives may stay in RTR.
    if (attributes->qp_state == IBV_QPS_RTR) Worker::start();
    Worker::wake();
  }
  return error;
}

int ibv_query_qp(ibv_qp* pair, ibv_qp_attr* attributes, int mask, ibv_qp_init_attr* initial) {
  const auto query = VerbsLibrary::loaded()->query_qp;
  Context* const context = context_of(pair->context);
  if (context == nullptr) return query(pair, attributes, mask, initial);
  const std::lock_guard lock(context->mutex);  // never in the middle of a change
  const int error = query(pair, attributes, mask, initial);
  const theseus::rdma::QueuePair* const known = context->device().find(pair->qp_num);
  if (error == 0 && known != nullptr) attributes->cap.max_send_wr = initial->cap.max_send_wr = known->sends();
  return error;
}

int ibv_set_ece(ibv_qp* pair, ibv_ece* options) {
  Context* const context = context_of(pair->context);
  if (context == nullptr) return VerbsLibrary::loaded()->set_ece(pair, options);
  const std::lock_guard lock(context->mutex);
  return context->device().set_ece(pair, options);
}

}  // extern "C"

namespace {

struct Hook {
  std::string_view name;
  void* function;
};

template <typename Function>
Hook hook(std::string_view name, Function* function) {
  return {name, reinterpret_cast<void*>(function)};
}

// Version 1.0 has other structures; programs that want it are older than RoCE.
void* ours(const char* name, const char* version) {
  if (std::strncmp(name, "ibv_", 4) != 0 || std::strcmp(version, "IBVERBS_1.0") == 0) return nullptr;
  static const std::array hooks{
      hook("ibv_open_device", ibv_open_device),   hook("ibv_import_device", ibv_import_device),
      hook("ibv_close_device", ibv_close_device), hook("ibv_create_cq", ibv_create_cq),
      hook("ibv_destroy_cq", ibv_destroy_cq),     hook("ibv_create_qp", ibv_create_qp),
      hook("ibv_destroy_qp", ibv_destroy_qp),     hook("ibv_modify_qp", ibv_modify_qp),
      hook("ibv_query_qp", ibv_query_qp),         hook("ibv_set_ece", ibv_set_ece),
  };
  for (const Hook& each : hooks) {
    if (each.name == name) return each.function;
  }
  return nullptr;
}

using Lookup = void* (*)(void*, const char*, const char*) noexcept;

Lookup next_lookup() {
  static const auto next = reinterpret_cast<Lookup>(dlsym(RTLD_NEXT, "dlvsym"));
  return next;
}

}  // namespace

// The last call must be a jump in every build, as the meaning of RTLD_NEXT depends on the caller.
#ifdef __clang__
#define THESEUS_JUMP [[clang::musttail]]
#define THESEUS_JUMPS
#else
#define THESEUS_JUMP
#define THESEUS_JUMPS __attribute__((optimize("O2")))
#endif

// What the library has not, it does not get from us.
extern "C" THESEUS_JUMPS void* dlvsym(void* __restrict handle, const char* __restrict name,
                                      const char* __restrict version) noexcept {
  if (void* const function = ours(name, version); function != nullptr) {
    return next_lookup()(handle, name, version) == nullptr ? nullptr : function;
  }
  const Lookup next = next_lookup();
  THESEUS_JUMP return next(handle, name, version);
}
