// Queue pairs: their states, their two queues of requests, and ECE.
#include <utility>

#include "leveller_shim/verbs/attributes.h"
#include "unit/leveller_shim/emulator/core/core.h"

namespace theseus::emulated {
namespace {

constexpr uint32_t kEceVendor = 0x15b3;

// Which attributes it needs and takes (IB specification 11.2.5.2).
struct Transition {
  ibv_qp_state from, to;
  int needed, allowed;
};

constexpr int kInit = IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS;
constexpr int kReceive =
    IBV_QP_AV | IBV_QP_PATH_MTU | IBV_QP_DEST_QPN | IBV_QP_RQ_PSN | IBV_QP_MAX_DEST_RD_ATOMIC | IBV_QP_MIN_RNR_TIMER;
constexpr int kSend = IBV_QP_TIMEOUT | IBV_QP_RETRY_CNT | IBV_QP_RNR_RETRY | IBV_QP_SQ_PSN | IBV_QP_MAX_QP_RD_ATOMIC;
constexpr int kLater = IBV_QP_ACCESS_FLAGS | IBV_QP_MIN_RNR_TIMER;
constexpr Transition kTransitions[] = {
    {IBV_QPS_RESET, IBV_QPS_INIT, kInit, 0},
    {IBV_QPS_INIT, IBV_QPS_INIT, 0, kInit},
    {IBV_QPS_INIT, IBV_QPS_RTR, kReceive, IBV_QP_ACCESS_FLAGS | IBV_QP_PKEY_INDEX},
    {IBV_QPS_RTR, IBV_QPS_RTS, kSend, kLater},
    {IBV_QPS_RTS, IBV_QPS_RTS, 0, kLater},
};

bool allowed(ibv_qp_state from, ibv_qp_state to, int mask) {
  mask &= ~(IBV_QP_STATE | IBV_QP_CUR_STATE);
  if (to == IBV_QPS_RESET || to == IBV_QPS_ERR) return mask == 0;
  for (const Transition& each : kTransitions) {
    if (each.from != from || each.to != to) continue;
    return (mask & each.needed) == each.needed && (mask & ~(each.needed | each.allowed)) == 0;
  }
  return false;
}

ibv_wc_opcode completed_as(ibv_wr_opcode opcode) {
  if (opcode == IBV_WR_RDMA_READ) return IBV_WC_RDMA_READ;
  return opcode == IBV_WR_SEND || opcode == IBV_WR_SEND_WITH_IMM ? IBV_WC_SEND : IBV_WC_RDMA_WRITE;
}

Receive receive_of(const ibv_recv_wr& request) {
  return {request.wr_id, {request.sg_list, request.sg_list + request.num_sge}};
}

}  // namespace

Pair& Core::pair_of(const ibv_qp* qp) {
  expect(pairs_.contains(qp->qp_num), "a destroyed queue pair is used");
  return *pairs_.at(qp->qp_num);
}

ibv_qp* Core::create_qp(ibv_pd* domain, const ibv_qp_init_attr& wanted) {
  ibv_context* const context = domain == nullptr ? nullptr : domains_.at(domain)->context;
  if (!expect(wanted.send_cq->context == context && wanted.recv_cq->context == context,
              "a queue pair has the completion queue of another NIC"))
    return refuse<ibv_qp>(EINVAL);
  Device* const device = context == nullptr ? nullptr : &device_of(context);
  const std::shared_ptr<Pair> pair = new_pair(device);
  if (pair == nullptr) return nullptr;
  pair->qp.context = context;
  pair->qp.pd = domain;
  pair->qp.qp_type = IBV_QPT_RC;
  pair->qp.send_cq = wanted.send_cq;
  pair->qp.recv_cq = wanted.recv_cq;
  pair->qp.srq = wanted.srq;
  pair->device = device;
  pair->send_queue = queues_.at(wanted.send_cq);
  pair->receive_queue = queues_.at(wanted.recv_cq);
  pair->capacity = wanted.cap;
  pair->all_signalled = wanted.sq_sig_all != 0;
  ++pair->send_queue->users;
  ++pair->receive_queue->users;
  if (domain != nullptr) ++domains_.at(domain)->users;
  pairs_[pair->qp.qp_num] = pair;
  return &pair->qp;
}

void Core::destroy_qp(ibv_qp* qp) {
  Pair& pair = pair_of(qp);
  pair.state = Pair::kDestroyed;
  if (purges_completions) purge(pair);
  for (Queue* queue : {pair.send_queue.get(), pair.receive_queue.get()}) {
    --queue->users;
    for (Queue::Entry& entry : queue->entries) {
      if (entry.pair == &pair) entry.pair = nullptr;
    }
  }
  if (qp->pd != nullptr) --domains_.at(qp->pd)->users;
  destroyed(pair);
  pairs_.erase(uint32_t{qp->qp_num});
}

int Core::modify_qp(ibv_qp* qp, ibv_qp_attr* attributes, int mask) {
  Pair& pair = pair_of(qp);
  const ibv_qp_state to = (mask & IBV_QP_STATE) != 0 ? attributes->qp_state : pair.state;
  if (!allowed(pair.state, to, mask)) {
    // A pair may fail at any time, without its user knowing.
    expect(pair.state == IBV_QPS_ERR, "a queue pair skips a state, or gets the wrong attributes for it");
    return EINVAL;
  }
  if (const int error = prepare(pair, to, *attributes, mask); error != 0) return error;
  copy_attributes(pair.attributes, *attributes, mask);
  pair.has_peer |= to == IBV_QPS_RTR;
  pair.state = qp->state = to;
  if (to == IBV_QPS_ERR) fail(pair, IBV_WC_WR_FLUSH_ERR);
  if (to != IBV_QPS_RESET) return 0;
  purge(pair);
  pair.attributes = {};  // NOLINT(bugprone-invalid-enum-default-initialization): it has no MTU again
  pair.has_peer = false;
  pair.unfinished.clear();
  pair.own_receives.clear();
  pair.finished = pair.freed = pair.held_receives = 0;
  drop_requests(pair);
  return 0;
}

int Core::query_qp(ibv_qp* qp, ibv_qp_attr* attributes, int /*mask*/) {
  const Pair& pair = pair_of(qp);
  *attributes = pair.attributes;
  attributes->qp_state = attributes->cur_qp_state = pair.state;
  return 0;
}

int Core::query_ece(ibv_qp* qp, ibv_ece* options) {
  const Pair& pair = pair_of(qp);
  *options = {kEceVendor, pair.agreed_ece.value_or(pair.device->ece_options), 0};
  return pair.device->ece_options == 0 ? EOPNOTSUPP : 0;
}

// The pair keeps the options that both ends support.
int Core::set_ece(ibv_qp* qp, ibv_ece* options) {
  Pair& pair = pair_of(qp);
  expect(!pair.has_peer, "ECE options are set on a connected queue pair");
  if (pair.device == nullptr || pair.device->ece_options == 0) return EOPNOTSUPP;
  if (!expect(options->vendor_id == kEceVendor, "ECE options are another vendor's") || pair.state != IBV_QPS_INIT)
    return EINVAL;
  pair.agreed_ece = options->options &= pair.device->ece_options;
  return 0;
}

int Core::refusal_of(const Pair& pair, const ibv_send_wr& request) {
  for (int piece = 0; piece < request.num_sge; ++piece)
    expect(request.sg_list[piece].length > 0, "an empty segment means 2 GiB");
  const bool is_inline = (request.send_flags & IBV_SEND_INLINE) != 0;
  if (!expect(pair.posted() - pair.freed < pair.capacity.max_send_wr, "a send queue overflows") ||
      !expect(!is_inline || bytes_of(request) <= pair.capacity.max_inline_data, "too much is inline"))
    return ENOMEM;
  if (!expect(request.opcode <= IBV_WR_RDMA_READ, "atomics and windows are not emulated") ||
      !expect(pair.state == IBV_QPS_RTS || pair.state == IBV_QPS_ERR, "a queue pair sends before it is connected"))
    return EINVAL;
  return 0;
}

int Core::post_send(ibv_qp* qp, ibv_send_wr* request, ibv_send_wr** bad) {
  Pair& pair = pair_of(qp);
  for (; request != nullptr; request = request->next) {
    if (const int error = refusal_of(pair, *request); error != 0) {
      *bad = request;
      return error;
    }
    const bool signalled = pair.all_signalled || (request->send_flags & IBV_SEND_SIGNALED) != 0;
    pair.unfinished.push_back({request->wr_id, request->opcode, signalled});
    carry(pair, *request);
    if (pair.state == IBV_QPS_ERR) fail(pair, IBV_WC_WR_FLUSH_ERR);
  }
  return 0;
}

int Core::post_recv(ibv_qp* qp, ibv_recv_wr* request, ibv_recv_wr** bad) {
  Pair& pair = pair_of(qp);
  for (; request != nullptr; request = request->next) {
    const bool full = pair.held_receives >= pair.capacity.max_recv_wr;
    if (!expect(!full && pair.state != IBV_QPS_RESET && qp->srq == nullptr, "a receive has no room")) {
      *bad = request;
      return full ? ENOMEM : EINVAL;
    }
    pair.own_receives.push_back(receive_of(*request));
    ++pair.held_receives;
    if (pair.state == IBV_QPS_ERR) fail(pair, IBV_WC_WR_FLUSH_ERR);
  }
  return 0;
}

int Core::post_srq_recv(ibv_srq* srq, const ibv_recv_wr* request) {
  for (; request != nullptr; request = request->next)
    static_cast<SharedReceives*>(srq)->posted.push_back(receive_of(*request));
  return 0;
}

void Core::finish_request(Pair& pair, ibv_wc_status status) {
  const Pair::Request request = pair.unfinished.front();
  pair.unfinished.pop_front();
  ++pair.finished;
  if (!request.signalled && status == IBV_WC_SUCCESS) return;
  ibv_wc completion{};
  completion.wr_id = request.id;
  completion.status = status;
  if (status == IBV_WC_SUCCESS) completion.opcode = completed_as(request.opcode);
  complete(pair, *pair.send_queue, completion, pair.finished);
}

void Core::finish_receive(Pair& pair, ibv_wc completion) {
  completion.wr_id = pair.receives().front().id;
  pair.receives().pop_front();
  complete(pair, *pair.receive_queue, completion, 0);
}

void Core::fail(Pair& pair, ibv_wc_status status) {
  if (pair.state == Pair::kDestroyed) return;
  pair.state = pair.qp.state = IBV_QPS_ERR;
  while (!pair.unfinished.empty()) finish_request(pair, std::exchange(status, IBV_WC_WR_FLUSH_ERR));
  drop_requests(pair);
  ibv_wc flushed{};
  flushed.status = IBV_WC_WR_FLUSH_ERR;
  flushed.opcode = IBV_WC_RECV;
  while (!pair.own_receives.empty()) finish_receive(pair, flushed);
}

}  // namespace theseus::emulated
