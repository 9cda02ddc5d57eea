// The objects of libibverbs and the rules for using them, as the InfiniBand specification has them. A derived class is
// the wire: it carries requests to the peer, and says when they have finished or failed.
#pragma once

#include <cerrno>
#include <map>

#include "leveller_shim/verbs/api.h"
#include "unit/leveller_shim/emulator/core/objects.h"

namespace theseus::emulated {

class Core : public Verbs {
 public:
  Core() = default;
  Core(const Core&) = delete;
  Core& operator=(const Core&) = delete;

  // --- The calls of libibverbs, with its results.
  ibv_pd* alloc_pd(ibv_context* context);
  int dealloc_pd(ibv_pd* domain);
  ibv_mr* reg_mr(ibv_pd* domain, void* address, size_t length, int access, int gpu);
  void dereg_mr(ibv_mr* handle);
  ibv_comp_channel* create_channel(ibv_context* context);
  ibv_cq* create_cq(int entries);
  int destroy_cq(ibv_cq* cq);
  void req_notify_cq(ibv_cq* cq) { queues_.at(cq)->armed = true; }
  int poll_cq(ibv_cq* cq, int count, ibv_wc* completions) override;
  ibv_srq* create_srq() { return &shared_receives_.emplace_back(); }
  static int post_srq_recv(ibv_srq* srq, const ibv_recv_wr* request);
  ibv_qp* create_qp(ibv_pd* domain, const ibv_qp_init_attr& wanted);
  void destroy_qp(ibv_qp* qp);
  int modify_qp(ibv_qp* qp, ibv_qp_attr* attributes, int mask) override;
  int query_qp(ibv_qp* qp, ibv_qp_attr* attributes, int mask) override;
  int query_ece(ibv_qp* qp, ibv_ece* options);
  int set_ece(ibv_qp* qp, ibv_ece* options) override;
  int post_send(ibv_qp* qp, ibv_send_wr* request, ibv_send_wr** bad) override;
  int post_recv(ibv_qp* qp, ibv_recv_wr* request, ibv_recv_wr** bad) override;

  // --- For wires and tests.
  // Returns `holds`. Otherwise the caller of libibverbs has made a mistake.
  bool expect(bool holds, const char* mistake) {
    if (!holds) misused(mistake);
    return holds;
  }
  // The oldest request gets `status`. All others, and the receives, are flushed.
  void fail(Pair& pair, ibv_wc_status status);
  // Of a local or a remote key; null if there is none.
  const Region* region_of(uint32_t key) const;
  // The domains, regions, completion queues and queue pairs that are alive.
  size_t objects() const { return domains_.size() + regions_.size() + queues_.size() + pairs_.size(); }
  // What a test must never see: a completion that found its queue full.
  bool overflowed() const { return overflowed_; }

  std::vector<Device*> devices;
  bool purges_completions = false;  // of a destroyed pair, as mlx5 does

  // --- What libibverbs.cc asks of the wire. It holds the lock, except in the five calls that follow unlock().
  virtual void lock() {}
  virtual void unlock() {}
  // A descriptor that counts a device's events, or a channel's.
  virtual int open_counter(Device& /*device*/, bool /*of_channel*/) { return -1; }
  // Takes one event from it. False: it has none, and does not block.
  virtual bool count_down(int /*fd*/) { return false; }
  // Which emulated GPU has this memory; -1 for none.
  virtual int gpu_of(const void* /*address*/) const { return -1; }
  // 0, or the reason why this part of a dma-buf cannot be registered at `address`.
  virtual int check_dmabuf(int /*fd*/, uint64_t /*offset*/, size_t /*length*/, uint64_t /*address*/) { return 0; }
  // Returns when the device is ready to make a queue pair.
  virtual void await_firmware(const Device& /*device*/) {}
  virtual void close_counter(int /*fd*/) {}
  virtual bool is_down(const Device& /*device*/) const { return false; }

 protected:
  Pair& pair_of(const ibv_qp* qp);
  // Whether the pair may access these bytes with this key; `access` is 0 for reading its own.
  bool allows(const Pair& pair, const ibv_sge& memory, int access) const;
  // Each takes the oldest.
  void finish_request(Pair& pair, ibv_wc_status status = IBV_WC_SUCCESS);
  void finish_receive(Pair& pair, ibv_wc completion);
  void notify(Queue& queue);

  // --- What the calls above ask of the wire.
  virtual void misused(const char* /*mistake*/) {}
  virtual void count_up(int /*fd*/) {}
  // With its number. Null, with errno, if the device refuses.
  virtual std::shared_ptr<Pair> new_pair(Device* device) = 0;
  // A step that the specification allows, before the pair takes it. An error prevents it.
  virtual int prepare(Pair& pair, ibv_qp_state to, const ibv_qp_attr& attributes, int mask) = 0;
  // The request that has just joined `pair.unfinished`.
  virtual void carry(Pair& pair, const ibv_send_wr& request) = 0;
  // The pair has failed or is reset, and has no unfinished requests any more.
  virtual void drop_requests(Pair& pair) = 0;
  // The queue has a new entry at its end.
  virtual void completed(Pair& /*pair*/, Queue& queue) { notify(queue); }
  virtual bool is_visible(const Queue& /*queue*/, const Queue::Entry& /*entry*/) const { return true; }
  virtual void deregistered(const Region& /*region*/) {}
  virtual void destroyed(Pair& /*pair*/) {}

  // A wire may share a pair, and so keep it and its queues beyond their end.
  std::map<uint32_t, std::shared_ptr<Pair>> pairs_;  // by number
  std::map<uint32_t, Region> regions_;               // by local key
  uint32_t last_key_ = 0;

 private:
  int refusal_of(const Pair& pair, const ibv_send_wr& request);
  void complete(Pair& pair, Queue& queue, ibv_wc completion, uint64_t frees);
  static void purge(const Pair& pair);

  std::map<const ibv_pd*, std::unique_ptr<Domain>> domains_;
  std::map<const ibv_cq*, std::shared_ptr<Queue>> queues_;
  std::deque<Channel> channels_;
  std::deque<SharedReceives> shared_receives_;
  bool overflowed_ = false;
};

// What the functions of libibverbs.cc work on. Whoever links them defines it, and so chooses the wire.
Core& core_of_process();

template <typename Result>
Result* refuse(int error) {
  errno = error;
  return nullptr;
}

}  // namespace theseus::emulated
