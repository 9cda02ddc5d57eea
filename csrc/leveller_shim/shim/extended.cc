#include "leveller_shim/shim/extended.h"

#include <algorithm>
#include <cerrno>
#include <deque>
#include <mutex>
#include <vector>

#include "base/os/fork.h"
#include "leveller_shim/shim/context.h"

namespace theseus::rdma {
namespace {

// What this thread keeps of each pair or queue between a start and its end. States are used again, with their memory.
template <typename State>
class Sections {
 public:
  static State& begin(const void* object, const ibv_context* handle) {
    Section& section = find(nullptr);
    section.object = object;
    if (!is_forked_child()) section.lock = std::unique_lock(Context::of(handle)->section_of(object));
    return section.state;
  }
  static State& of(const void* object) { return find(object).state; }
  static void end(const void* object) {
    Section& section = find(object);
    section.object = nullptr;
    section.lock = {};
  }

 private:
  struct Section {
    const void* object = nullptr;
    std::unique_lock<std::mutex> lock;
    State state{};
  };

  static Section& find(const void* object) {
    thread_local std::deque<Section> sections;
    const auto found = std::ranges::find(sections, object, &Section::object);
    return found != sections.end() ? *found : sections.emplace_back();
  }
};

// The requests between ibv_wr_start and ibv_wr_complete. Data belongs to the request that was added last.
class Batch {
 public:
  void clear() {
    requests_.clear();
    pieces_.clear();
    inline_.clear();
    malformed_ = false;
  }

  ibv_send_wr& add(const ibv_qp_ex& pair, ibv_wr_opcode opcode) {
    ibv_send_wr& request = requests_.emplace_back();
    request.wr_id = pair.wr_id;
    request.opcode = opcode;
    request.send_flags = pair.wr_flags & ~IBV_SEND_INLINE;  // here the way that data is given decides
    return request;
  }

  void set_pieces(size_t count, const ibv_sge* pieces) {
    if (!takes_data()) return;
    requests_.back().num_sge = static_cast<int>(count);
    pieces_.insert(pieces_.end(), pieces, pieces + count);
  }

  // The buffers are the caller's again when this returns.
  void set_inline(size_t count, const ibv_data_buf* buffers) {
    if (!takes_data()) return;
    const size_t offset = inline_.size();
    for (size_t i = 0; i < count; ++i) {
      const auto* const start = static_cast<const char*>(buffers[i].addr);
      inline_.insert(inline_.end(), start, start + buffers[i].length);
    }
    const ibv_sge piece{offset, static_cast<uint32_t>(inline_.size() - offset), 0};
    set_pieces(1, &piece);
    requests_.back().send_flags |= IBV_SEND_INLINE;
  }

  int post(ibv_qp* pair) {
    if (malformed_) return EINVAL;
    if (requests_.empty()) return 0;
    link();
    ibv_send_wr* bad = nullptr;
    if (is_forked_child()) return ibv_post_send(pair, requests_.data(), &bad);
    Context& context = *Context::of(pair->context);
    const std::lock_guard lock(context.mutex);
    return context.device().find(pair->qp_num)->post_batch(requests_.data());
  }

 private:
  bool takes_data() {
    malformed_ |= requests_.empty() || requests_.back().num_sge != 0;
    return !malformed_;
  }

  // Only now do the vectors stay where they are.
  void link() {
    ibv_sge* piece = pieces_.data();
    for (ibv_send_wr& request : requests_) {
      request.next = &request == &requests_.back() ? nullptr : &request + 1;
      request.sg_list = piece;
      if ((request.send_flags & IBV_SEND_INLINE) != 0) piece->addr += reinterpret_cast<uint64_t>(inline_.data());
      piece += request.num_sge;
    }
  }

  std::vector<ibv_send_wr> requests_;
  std::vector<ibv_sge> pieces_;
  std::vector<char> inline_;
  bool malformed_ = false;
};

using Batches = Sections<Batch>;
using Polls = Sections<ibv_wc>;

ibv_send_wr& add_request(ibv_qp_ex* pair, ibv_wr_opcode opcode) { return Batches::of(pair).add(*pair, opcode); }

ibv_send_wr& add_access(ibv_qp_ex* pair, ibv_wr_opcode opcode, uint32_t key, uint64_t address) {
  ibv_send_wr& request = add_request(pair, opcode);
  request.wr.rdma = {address, key};
  return request;
}

void replace_requests(ibv_qp_ex& made) {
  made.wr_send = [](ibv_qp_ex* pair) { add_request(pair, IBV_WR_SEND); };
  made.wr_send_imm = [](ibv_qp_ex* pair, __be32 data) { add_request(pair, IBV_WR_SEND_WITH_IMM).imm_data = data; };
  made.wr_send_inv = [](ibv_qp_ex* pair, uint32_t key) {
    add_request(pair, IBV_WR_SEND_WITH_INV).invalidate_rkey = key;
  };
  made.wr_local_inv = [](ibv_qp_ex* pair, uint32_t key) { add_request(pair, IBV_WR_LOCAL_INV).invalidate_rkey = key; };
  made.wr_rdma_read = [](ibv_qp_ex* pair, uint32_t key, uint64_t at) { add_access(pair, IBV_WR_RDMA_READ, key, at); };
  made.wr_rdma_write = [](ibv_qp_ex* pair, uint32_t key, uint64_t at) { add_access(pair, IBV_WR_RDMA_WRITE, key, at); };
  made.wr_rdma_write_imm = [](ibv_qp_ex* pair, uint32_t key, uint64_t at, __be32 data) {
    add_access(pair, IBV_WR_RDMA_WRITE_WITH_IMM, key, at).imm_data = data;
  };
  made.wr_atomic_cmp_swp = [](ibv_qp_ex* pair, uint32_t key, uint64_t at, uint64_t compare, uint64_t swap) {
    add_request(pair, IBV_WR_ATOMIC_CMP_AND_SWP).wr.atomic = {at, compare, swap, key};
  };
  made.wr_atomic_fetch_add = [](ibv_qp_ex* pair, uint32_t key, uint64_t at, uint64_t add) {
    add_request(pair, IBV_WR_ATOMIC_FETCH_AND_ADD).wr.atomic = {at, add, 0, key};
  };
  made.wr_bind_mw = [](ibv_qp_ex* pair, ibv_mw* window, uint32_t key, const ibv_mw_bind_info* binding) {
    add_request(pair, IBV_WR_BIND_MW).bind_mw = {window, key, *binding};
  };
}

int next_completion(ibv_cq_ex* queue) {
  ibv_wc& completion = Polls::of(queue);
  const int got = ibv_poll_cq(ibv_cq_ex_to_cq(queue), 1, &completion);
  if (got <= 0) return got == 0 ? ENOENT : EIO;
  queue->wr_id = completion.wr_id;
  queue->status = completion.status;
  return 0;
}

}  // namespace

void replace_posting(ibv_qp_ex& pair) {
  replace_requests(pair);
  pair.wr_set_sge = [](ibv_qp_ex* self, uint32_t key, uint64_t address, uint32_t length) {
    const ibv_sge piece{address, length, key};
    Batches::of(self).set_pieces(1, &piece);
  };
  pair.wr_set_sge_list = [](ibv_qp_ex* self, size_t count, const ibv_sge* pieces) {
    Batches::of(self).set_pieces(count, pieces);
  };
  pair.wr_set_inline_data = [](ibv_qp_ex* self, void* address, size_t length) {
    const ibv_data_buf buffer{address, length};
    Batches::of(self).set_inline(1, &buffer);
  };
  pair.wr_set_inline_data_list = [](ibv_qp_ex* self, size_t count, const ibv_data_buf* buffers) {
    Batches::of(self).set_inline(count, buffers);
  };
  pair.wr_start = [](ibv_qp_ex* self) { Batches::begin(self, self->qp_base.context).clear(); };
  pair.wr_abort = [](ibv_qp_ex* self) { Batches::end(self); };
  pair.wr_complete = [](ibv_qp_ex* self) {
    const int error = Batches::of(self).post(&self->qp_base);
    Batches::end(self);
    return error;
  };
}

void replace_polling(ibv_cq_ex& queue) {
  queue.start_poll = [](ibv_cq_ex* self, ibv_poll_cq_attr* attributes) {
    if (attributes != nullptr && attributes->comp_mask != 0) return EINVAL;
    Polls::begin(self, self->context);
    const int error = next_completion(self);
    if (error != 0) Polls::end(self);  // no ibv_end_poll follows
    return error;
  };
  queue.next_poll = next_completion;
  queue.end_poll = [](ibv_cq_ex* self) { Polls::end(self); };
  queue.read_opcode = [](ibv_cq_ex* self) { return Polls::of(self).opcode; };
  queue.read_vendor_err = [](ibv_cq_ex* self) { return Polls::of(self).vendor_err; };
  queue.read_byte_len = [](ibv_cq_ex* self) { return Polls::of(self).byte_len; };
  queue.read_imm_data = [](ibv_cq_ex* self) { return Polls::of(self).imm_data; };
  queue.read_qp_num = [](ibv_cq_ex* self) { return Polls::of(self).qp_num; };
  queue.read_src_qp = [](ibv_cq_ex* self) { return Polls::of(self).src_qp; };
  queue.read_wc_flags = [](ibv_cq_ex* self) { return Polls::of(self).wc_flags; };
  queue.read_slid = [](ibv_cq_ex* self) -> uint32_t { return Polls::of(self).slid; };
  queue.read_sl = [](ibv_cq_ex* self) { return Polls::of(self).sl; };
  queue.read_dlid_path_bits = [](ibv_cq_ex* self) { return Polls::of(self).dlid_path_bits; };
}

}  // namespace theseus::rdma
