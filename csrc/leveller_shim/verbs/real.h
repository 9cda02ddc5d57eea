// The libibverbs that the process has loaded, and a device context of it behind the seam. Nothing links it.
#pragma once

#include <array>
#include <cstdint>
#include <future>
#include <map>
#include <tuple>

#include "leveller_shim/verbs/api.h"

namespace theseus {

// What is called by name; posts and polls go through a context's own table.
struct VerbsLibrary {
  ibv_context* (*open_device)(ibv_device*) = nullptr;
  ibv_context* (*import_device)(int) = nullptr;
  int (*close_device)(ibv_context*) = nullptr;
  ibv_cq* (*create_cq)(ibv_context*, int, void*, ibv_comp_channel*, int) = nullptr;
  int (*destroy_cq)(ibv_cq*) = nullptr;
  ibv_qp* (*create_qp)(ibv_pd*, ibv_qp_init_attr*) = nullptr;
  int (*destroy_qp)(ibv_qp*) = nullptr;
  int (*modify_qp)(ibv_qp*, ibv_qp_attr*, int) = nullptr;
  int (*query_qp)(ibv_qp*, ibv_qp_attr*, int, ibv_qp_init_attr*) = nullptr;
  int (*query_gid)(ibv_context*, uint8_t, int, ibv_gid*) = nullptr;
  int (*set_ece)(ibv_qp*, ibv_ece*) = nullptr;  // null before rdma-core 31
  int (*query_gid_entry)(ibv_context*, uint32_t, uint32_t, ibv_gid_entry*, uint32_t, size_t) = nullptr;  // before 32
  ibv_pd* (*alloc_pd)(ibv_context*) = nullptr;
  int (*dealloc_pd)(ibv_pd*) = nullptr;
  ibv_ah* (*create_ah)(ibv_pd*, ibv_ah_attr*) = nullptr;
  int (*destroy_ah)(ibv_ah*) = nullptr;

  // Null: none is loaded. It is looked for among the loaded objects, since a program may have opened it for itself
  // alone.
  static const VerbsLibrary* loaded();
};

class RealVerbs final : public Verbs {
 public:
  // The context's operations must still be the provider's. To be destroyed before the context is closed.
  RealVerbs(const VerbsLibrary& library, ibv_context* context)
      : library_(library), context_(context), operations_(context->ops) {}

  int post_send(ibv_qp* qp, ibv_send_wr* request, ibv_send_wr** bad) override {
    return operations_.post_send(qp, request, bad);
  }
  int post_recv(ibv_qp* qp, ibv_recv_wr* request, ibv_recv_wr** bad) override {
    return operations_.post_recv(qp, request, bad);
  }
  int poll_cq(ibv_cq* cq, int count, ibv_wc* completions) override {
    return operations_.poll_cq(cq, count, completions);
  }
  int modify_qp(ibv_qp* qp, ibv_qp_attr* attributes, int mask) override;
  int query_qp(ibv_qp* qp, ibv_qp_attr* attributes, int mask) override;
  int set_ece(ibv_qp* qp, ibv_ece* options) override;
  bool has_dscp(const ibv_ah_attr& address) override;
  int resolve(const ibv_ah_attr& address) override;

 private:
  using Route = std::tuple<uint8_t, uint8_t, std::array<uint8_t, 16>>;  // port, index of the own GID, the peer's GID
  struct Resolution {
    int error = 0;
    uint64_t ended_ns = 0;
  };
  Resolution resolve_now(ibv_ah_attr address) const;

  const VerbsLibrary& library_;
  ibv_context* const context_;
  const ibv_context_ops operations_;
  std::map<Route, std::shared_future<Resolution>> resolutions_;  // last, as its end waits for their threads
};

}  // namespace theseus
