// ibv_wr_* and ibv_start_poll. A program calls these through the pair or the queue itself, past the context's table.
// Ours take the provider's place there, and do the same by ibv_post_send and ibv_poll_cq, which every provider also
// serves on such pairs and queues. So a change of class has one kind of request and of completion to deal with.
#pragma once

#include <infiniband/verbs.h>

#include <cstdint>

namespace theseus::rdma {

// What an ibv_send_wr and an ibv_wc can carry.
constexpr uint64_t kKnownSendOperations = IBV_QP_EX_WITH_RDMA_WRITE | IBV_QP_EX_WITH_RDMA_WRITE_WITH_IMM |
                                          IBV_QP_EX_WITH_SEND | IBV_QP_EX_WITH_SEND_WITH_IMM |
                                          IBV_QP_EX_WITH_RDMA_READ | IBV_QP_EX_WITH_ATOMIC_CMP_AND_SWP |
                                          IBV_QP_EX_WITH_ATOMIC_FETCH_AND_ADD | IBV_QP_EX_WITH_LOCAL_INV |
                                          IBV_QP_EX_WITH_BIND_MW | IBV_QP_EX_WITH_SEND_WITH_INV;
constexpr uint64_t kKnownCompletionFields = IBV_WC_STANDARD_FLAGS;

// For a reliable-connection pair, or a queue, of a context that is taken over.
void replace_posting(ibv_qp_ex& pair);
void replace_polling(ibv_cq_ex& queue);

}  // namespace theseus::rdma
