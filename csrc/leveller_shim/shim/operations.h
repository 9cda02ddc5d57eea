// What programs call, done: our functions in a context's tables, and the making of pairs, which has two ways in.
#pragma once

#include <cerrno>

#include "leveller_shim/shim/context.h"

namespace theseus::rdma {

// How many entries a completion queue gets beyond what the program asks for: each of so many pairs can have one
// completion of ours there.
constexpr int kSpareCompletions = 256;

// Puts our functions into a context's tables. `before` gets what was in the extended one.
void replace_operations(ibv_context& context, verbs_context& before);

// Attributes: ibv_qp_init_attr or ibv_qp_init_attr_ex. `create(attributes)` makes the pair. It is asked for one send
// more than the program wants, which has to mark the end of what is posted; the program does not see it.
template <typename Attributes, typename Create>
ibv_qp* create_pair(Context& context, Attributes* attributes, int refusal, const Create& create) {
  if (attributes->qp_type != IBV_QPT_RC) return create(attributes);
  Attributes wanted = *attributes;
  ++wanted.cap.max_send_wr;
  ibv_qp* made = refusal == 0 ? create(&wanted) : nullptr;
  const bool spare = made != nullptr;
  if (spare) {
    *attributes = wanted;
    --attributes->cap.max_send_wr;
  } else {
    made = create(attributes);
  }
  if (made != nullptr) context.add(made, attributes->cap, attributes->sq_sig_all != 0, spare, refusal);
  return made;
}

}  // namespace theseus::rdma
