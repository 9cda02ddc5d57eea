// libibverbs, loaded at run time.
#pragma once

#include "base/result.h"
#include "drivers/verbs/abi.h"

namespace theseus::verbs {

// FUNCTION(name without ibv_, result, arguments)
#define THESEUS_VERBS_FUNCTIONS(FUNCTION)                                           \
  FUNCTION(fork_init, int, ())                                                      \
  FUNCTION(get_device_list, abi::Device**, (int*))                                  \
  FUNCTION(free_device_list, void, (abi::Device**))                                 \
  FUNCTION(open_device, abi::Context*, (abi::Device*))                              \
  FUNCTION(close_device, int, (abi::Context*))                                      \
  FUNCTION(query_device, int, (abi::Context*, abi::DeviceAttributes*))              \
  FUNCTION(query_port, int, (abi::Context*, uint8_t, abi::PortAttributes*))         \
  FUNCTION(query_gid, int, (abi::Context*, uint8_t, int, Gid*))                     \
  FUNCTION(get_async_event, int, (abi::Context*, abi::Event*))                      \
  FUNCTION(ack_async_event, void, (abi::Event*))                                    \
  FUNCTION(alloc_pd, abi::Domain*, (abi::Context*))                                 \
  FUNCTION(reg_mr, abi::Memory*, (abi::Domain*, void*, size_t, int))                \
  FUNCTION(dereg_mr, int, (abi::Memory*))                                           \
  FUNCTION(create_comp_channel, abi::Channel*, (abi::Context*))                     \
  FUNCTION(create_cq, abi::Queue*, (abi::Context*, int, void*, abi::Channel*, int)) \
  FUNCTION(destroy_cq, int, (abi::Queue*))                                          \
  FUNCTION(get_cq_event, int, (abi::Channel*, abi::Queue**, void**))                \
  FUNCTION(ack_cq_events, void, (abi::Queue*, unsigned))                            \
  FUNCTION(create_qp, abi::Pair*, (abi::Domain*, abi::PairDescription*))            \
  FUNCTION(modify_qp, int, (abi::Pair*, abi::PairAttributes*, int))                 \
  FUNCTION(destroy_qp, int, (abi::Pair*))                                           \
  FUNCTION(wc_status_str, const char*, (int))

struct Library {
// NOLINTNEXTLINE(bugprone-macro-parentheses): the arguments are parts of a declaration
#define THESEUS_MEMBER(name, result, arguments) result(*name) arguments = nullptr;
  THESEUS_VERBS_FUNCTIONS(THESEUS_MEMBER)
#undef THESEUS_MEMBER
  // Without it, protection domains last as long as the process.
  int (*dealloc_pd)(abi::Domain*) = nullptr;
  // The only one that takes optional access flags. Null before rdma-core 28.
  abi::Memory* (*reg_mr_iova2)(abi::Domain*, void*, size_t, uint64_t, unsigned) = nullptr;
  // Null before rdma-core 31.
  int (*query_ece)(abi::Pair*, abi::Ece*) = nullptr;
  int (*set_ece)(abi::Pair*, abi::Ece*) = nullptr;
  // Null before rdma-core 34.
  abi::Memory* (*reg_dmabuf_mr)(abi::Domain*, uint64_t, size_t, uint64_t, int, int) = nullptr;
  // A forked child lacks the pages that are registered, as before Linux 5.12 or rdma-core 35.
  bool hides_pages_from_children = false;
};

// Loaded at the first call, and never unloaded. The error says what to install.
const Result<Library>& library();

}  // namespace theseus::verbs
