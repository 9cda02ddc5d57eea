#include "leveller_shim/shim/operations.h"

#include <mutex>
#include <utility>

#include "base/os/fork.h"
#include "leveller_shim/shim/extended.h"

namespace theseus::rdma {
namespace {

// In a forked child the lock may be held by a thread that is not there; the device is the parent's anyway.
template <typename Ours, typename Theirs>
int call(const ibv_context* handle, const Ours& ours, const Theirs& theirs) {
  Context& context = *Context::of(handle);
  if (is_forked_child()) return theirs(context.operations());
  const std::lock_guard lock(context.mutex);
  return ours(context);
}

int post_send(ibv_qp* pair, ibv_send_wr* request, ibv_send_wr** bad) {
  return call(
      pair->context, [&](Context& context) { return context.device().post_send(pair, request, bad); },
      [&](const ibv_context_ops& real) { return real.post_send(pair, request, bad); });
}

int post_recv(ibv_qp* pair, ibv_recv_wr* request, ibv_recv_wr** bad) {
  return call(
      pair->context, [&](Context& context) { return context.device().post_recv(pair, request, bad); },
      [&](const ibv_context_ops& real) { return real.post_recv(pair, request, bad); });
}

int poll_cq(ibv_cq* queue, int count, ibv_wc* completions) {
  return call(
      queue->context, [&](Context& context) { return context.device().poll_cq(queue, count, completions); },
      [&](const ibv_context_ops& real) { return real.poll_cq(queue, count, completions); });
}

// Binds a window by a request that we do not see, and the window would not survive RESET.
int bind_window(ibv_qp* pair, ibv_mw* window, ibv_mw_bind* binding) {
  return call(
      pair->context,
      [&](Context& context) {
        if (QueuePair* const known = context.device().find(pair->qp_num); known != nullptr) known->refuse(EOPNOTSUPP);
        return context.operations().bind_mw(pair, window, binding);
      },
      [&](const ibv_context_ops& real) { return real.bind_mw(pair, window, binding); });
}

ibv_qp* create_qp_ex(ibv_context* handle, ibv_qp_init_attr_ex* attributes) {
  Context& context = *Context::of(handle);
  const auto create = [&](ibv_qp_init_attr_ex* wanted) { return context.extended().create_qp_ex(handle, wanted); };
  if (is_forked_child()) return create(attributes);
  // The provider's ibv_wr_* functions post past the table.
  const bool builds = (attributes->comp_mask & IBV_QP_INIT_ATTR_SEND_OPS_FLAGS) != 0;
  const bool unseen = builds && (attributes->send_ops_flags & ~kKnownSendOperations) != 0;
  ibv_qp* const made = create_pair(context, attributes, unseen ? EOPNOTSUPP : 0, create);
  if (made != nullptr && builds && !unseen && attributes->qp_type == IBV_QPT_RC) {
    replace_posting(*reinterpret_cast<ibv_qp_ex*>(made));
  }
  return made;
}

ibv_cq_ex* create_cq_ex(ibv_context* handle, ibv_cq_init_attr_ex* attributes) {
  Context& context = *Context::of(handle);
  const auto create = context.extended().create_cq_ex;
  // Such a queue is polled past the table, and its pairs are refused, as it is not add_queue()d.
  if (is_forked_child() || (attributes->wc_flags & ~kKnownCompletionFields) != 0) return create(handle, attributes);
  ibv_cq_init_attr_ex wanted = *attributes;
  wanted.cqe += kSpareCompletions;
  wanted.flags &= ~IBV_CREATE_CQ_ATTR_SINGLE_THREADED;  // our thread polls it too
  ibv_cq_ex* made = create(handle, &wanted);
  const bool spare = made != nullptr;
  wanted.cqe = attributes->cqe;
  if (!spare) made = create(handle, &wanted);
  if (made == nullptr) return nullptr;
  context.add_queue(ibv_cq_ex_to_cq(made), spare ? kSpareCompletions : 0);
  replace_polling(*made);
  return made;
}

}  // namespace

void replace_operations(ibv_context& context, verbs_context& before) {
  context.ops.post_send = post_send;
  context.ops.post_recv = post_recv;
  context.ops.poll_cq = poll_cq;
  if (context.ops.bind_mw != nullptr) context.ops.bind_mw = bind_window;
  if (verbs_context* const extended = verbs_get_ctx_op(&context, create_qp_ex); extended != nullptr) {
    before.create_qp_ex = std::exchange(extended->create_qp_ex, create_qp_ex);
  }
  if (verbs_context* const extended = verbs_get_ctx_op(&context, create_cq_ex); extended != nullptr) {
    before.create_cq_ex = std::exchange(extended->create_cq_ex, create_cq_ex);
  }
}

}  // namespace theseus::rdma
