// A program that uses verbs as others do, and knows nothing of LEVELLER: two of its processes send each other messages,
// and check that each comes once, in order and whole. Built twice: linked to libibverbs, and opening it as NCCL does.
//
// Says "pair N", reads the peer's N; sends until a line "stop" comes, and says what it found.
// With VERBS_EXTENDED it posts by ibv_wr_* and polls by ibv_start_poll. With VERBS_IDLE=N it only connects N pairs,
// which stay in RTR in process 1, until its input ends.
#include <dlfcn.h>
#include <infiniband/verbs.h>
#include <poll.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <set>

#ifdef OPENS_VERBS
#define VERB(name) \
  reinterpret_cast<decltype(&name)>(dlvsym(dlopen("libibverbs.so.1", RTLD_NOW | RTLD_LOCAL), #name, "IBVERBS_1.1"))
#else
#define VERB(name) name
#endif

namespace {

constexpr uint32_t kPosts = 16, kLongest = 1000, kInline = 200;
constexpr uint8_t kEcn = 2;  // "this transport can": the program's own business

const bool extended = std::getenv("VERBS_EXTENDED") != nullptr;

struct Message {
  uint64_t number;
  uint32_t length;
  bool last;
  std::array<uint8_t, kLongest> data;
};
constexpr uint32_t kHead = offsetof(Message, data);

[[noreturn]] void fail(const char* what, uint64_t number) {
  std::printf("fault: %s %llu\n", what, static_cast<unsigned long long>(number));
  std::fflush(stdout);
  _exit(1);
}

struct Traffic {
  ibv_cq* queue = nullptr;
  ibv_qp* pair = nullptr;
  std::array<Message, kPosts> sent{}, received{};
  uint64_t posted = 0, acknowledged = 0, expected = 0, receives = 0;
  bool said_last = false, heard_last = false;

  void post_receive() {
    Message& into = received[receives % kPosts];
    ibv_sge piece{reinterpret_cast<uint64_t>(&into), sizeof into, 0};
    ibv_recv_wr request{receives++, nullptr, &piece, 1}, *bad = nullptr;
    if (ibv_post_recv(pair, &request, &bad) != 0) fail("cannot post receive", request.wr_id);
  }

  // Every fourth message has a completion, which frees the three before it as well.
  void post_send(bool last) {
    if (posted - acknowledged == kPosts || said_last) return;
    Message& message = sent[posted % kPosts];
    message.number = posted;
    message.length = static_cast<uint32_t>(posted * 37 % kLongest);
    message.last = said_last = last;
    for (uint32_t i = 0; i < message.length; ++i) message.data[i] = static_cast<uint8_t>(posted + i);
    ibv_sge piece{reinterpret_cast<uint64_t>(&message), kHead + message.length, 0};
    ibv_send_wr request{}, *bad = nullptr;
    request.wr_id = posted;
    request.sg_list = &piece;
    request.num_sge = 1;
    request.opcode = IBV_WR_SEND;
    request.send_flags = last || posted % 4 == 3 ? IBV_SEND_SIGNALED : 0;
    if ((extended ? build(request) : ibv_post_send(pair, &request, &bad)) != 0) fail("cannot post", posted);
    ++posted;
  }

  // Around each request goes a batch that is aborted and one that is refused, of which nothing may be sent.
  int build(const ibv_send_wr& request) const {
    auto* const builder = reinterpret_cast<ibv_qp_ex*>(pair);
    const ibv_sge& piece = *request.sg_list;
    const auto start = [&] {
      ibv_wr_start(builder);
      builder->wr_id = request.wr_id;
      builder->wr_flags = request.send_flags;
      ibv_wr_send(builder);
      if (piece.length > kInline) return ibv_wr_set_sge(builder, piece.lkey, piece.addr, piece.length);
      Message copy = *reinterpret_cast<const Message*>(piece.addr);
      ibv_wr_set_inline_data(builder, &copy, piece.length);
      explicit_bzero(&copy, sizeof copy);  // the caller's again
    };
    start();
    ibv_wr_abort(builder);
    start();
    ibv_wr_send(builder);
    ibv_wr_set_inline_data(builder, reinterpret_cast<void*>(piece.addr), kInline + 1);
    if (ibv_wr_complete(builder) == 0) fail("too much inline data was accepted", posted);
    start();
    return ibv_wr_complete(builder);
  }

  void poll_extended() {
    auto* const polled = reinterpret_cast<ibv_cq_ex*>(queue);
    ibv_poll_cq_attr attributes{};
    int error = ibv_start_poll(polled, &attributes);
    if (error == ENOENT) return;
    for (; error == 0; error = ibv_next_poll(polled)) {
      ibv_wc done{};
      done.wr_id = polled->wr_id;
      done.status = polled->status;
      done.opcode = ibv_wc_read_opcode(polled);
      done.byte_len = ibv_wc_read_byte_len(polled);
      take(done);
    }
    if (error != ENOENT) fail("cannot poll", error);
    ibv_end_poll(polled);
  }

  void take(const ibv_wc& done) {
    if (done.status != IBV_WC_SUCCESS) fail("completion with an error", done.status);
    if ((done.opcode & IBV_WC_RECV) == 0) {
      if (done.wr_id < acknowledged || done.wr_id >= posted) fail("completion of another request", done.wr_id);
      acknowledged = done.wr_id + 1;
      return;
    }
    const Message& message = received[expected % kPosts];
    if (done.wr_id != expected) fail("receive out of turn", done.wr_id);
    if (message.number != expected) fail("message out of turn", message.number);
    if (done.byte_len != kHead + message.length) fail("message of another length", message.number);
    for (uint32_t i = 0; i < message.length; ++i) {
      if (message.data[i] != static_cast<uint8_t>(expected + i)) fail("other bytes in message", expected);
    }
    heard_last = message.last;
    ++expected;
    post_receive();
  }

  void poll() {
    if (extended) return poll_extended();
    ibv_wc done[4];
    const int count = ibv_poll_cq(queue, 4, done);
    if (count < 0) fail("cannot poll", 0);
    for (int i = 0; i < count; ++i) take(done[i]);
  }
};

bool is_first_process() { return std::atoi(std::getenv("VERBS_PROCESS")) == 0; }

ibv_cq* create_queue(ibv_context* context) {
  if (!extended) return VERB(ibv_create_cq)(context, 2 * kPosts, nullptr, nullptr, 0);
  ibv_cq_init_attr_ex wanted{};
  wanted.cqe = 2 * kPosts;
  wanted.wc_flags = IBV_WC_EX_WITH_BYTE_LEN;
  return ibv_cq_ex_to_cq(ibv_create_cq_ex(context, &wanted));
}

ibv_qp* create_pair(ibv_pd* domain, ibv_cq* queue) {
  ibv_qp_init_attr_ex wanted{};
  wanted.send_cq = wanted.recv_cq = queue;
  wanted.cap = {kPosts, kPosts, 1, 1, kInline};
  wanted.qp_type = IBV_QPT_RC;
  wanted.comp_mask = IBV_QP_INIT_ATTR_PD | IBV_QP_INIT_ATTR_SEND_OPS_FLAGS;
  wanted.pd = domain;
  wanted.send_ops_flags = IBV_QP_EX_WITH_SEND;
  // Not by ibv_create_qp_ex, which would link the program to libibverbs.
  ibv_qp* const pair = extended ? verbs_get_ctx(domain->context)->create_qp_ex(domain->context, &wanted)
                                : VERB(ibv_create_qp)(domain, reinterpret_cast<ibv_qp_init_attr*>(&wanted));
  if (pair == nullptr || wanted.cap.max_send_wr < kPosts) fail("no queue pair", 0);
  return pair;
}

void connect(ibv_qp* pair, uint32_t peer, bool sends = true) {
  ibv_qp_attr attributes{};
  attributes.port_num = 1;
  attributes.qp_access_flags = IBV_ACCESS_LOCAL_WRITE | IBV_ACCESS_REMOTE_WRITE;
  attributes.path_mtu = IBV_MTU_256;
  attributes.dest_qp_num = peer;
  attributes.min_rnr_timer = 12;
  attributes.timeout = 14;
  attributes.retry_cnt = attributes.rnr_retry = 7;
  attributes.max_rd_atomic = attributes.max_dest_rd_atomic = 1;
  attributes.ah_attr.is_global = 1;
  attributes.ah_attr.port_num = 1;
  attributes.ah_attr.grh.traffic_class = kEcn;
  uint8_t* const gid = attributes.ah_attr.grh.dgid.raw;
  gid[10] = gid[11] = 0xff;
  gid[12] = 127;
  gid[15] = is_first_process() ? 2 : 1;
  const auto step = [&](ibv_qp_state state, int mask) {
    attributes.qp_state = state;
    if (VERB(ibv_modify_qp)(pair, &attributes, mask | IBV_QP_STATE) != 0) fail("cannot connect", state);
  };
  step(IBV_QPS_INIT, IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS);
  step(IBV_QPS_RTR, IBV_QP_AV | IBV_QP_PATH_MTU | IBV_QP_DEST_QPN | IBV_QP_RQ_PSN | IBV_QP_MAX_DEST_RD_ATOMIC |
                        IBV_QP_MIN_RNR_TIMER);
  if (!sends) return;
  step(IBV_QPS_RTS, IBV_QP_TIMEOUT | IBV_QP_RETRY_CNT | IBV_QP_RNR_RETRY | IBV_QP_SQ_PSN | IBV_QP_MAX_QP_RD_ATOMIC);
}

// Stops at any line but "fork", which makes a child that does nothing until the input ends.
bool told_to_stop() {
  pollfd input{STDIN_FILENO, POLLIN, 0};
  if (::poll(&input, 1, 0) <= 0) return false;
  char line[64];
  if (std::fgets(line, sizeof line, stdin) == nullptr || std::strcmp(line, "fork\n") != 0) return true;
  if (fork() != 0) return false;
  while (std::fgets(line, sizeof line, stdin) != nullptr) {
  }
  _exit(0);
}

// The two processes number their pairs alike, but for one bit.
int idle(ibv_pd* domain, int count) {
  for (int i = 0; i < count; ++i) {
    ibv_qp* const pair = create_pair(domain, create_queue(domain->context));
    connect(pair, pair->qp_num ^ 1 << 16, is_first_process());
  }
  while (std::getchar() != EOF) {
  }
  return 0;
}

}  // namespace

int main() {
  static Traffic traffic;
  int devices = 0;
  ibv_device** const list = VERB(ibv_get_device_list)(&devices);
  if (devices == 0) fail("no device", 0);
  ibv_context* const context = VERB(ibv_open_device)(list[0]);
  VERB(ibv_free_device_list)(list);
  ibv_pd* const domain = VERB(ibv_alloc_pd)(context);
  if (const char* const count = std::getenv("VERBS_IDLE")) return idle(domain, std::atoi(count));
  traffic.queue = create_queue(context);
  traffic.pair = create_pair(domain, traffic.queue);

  std::printf("pair %u\n", traffic.pair->qp_num);
  std::fflush(stdout);
  char line[64];
  if (std::fgets(line, sizeof line, stdin) == nullptr) return 1;
  connect(traffic.pair, static_cast<uint32_t>(std::atoi(line)));
  for (uint32_t i = 0; i < kPosts; ++i) traffic.post_receive();

  std::set<int> classes;
  bool stopping = false;
  while (!traffic.said_last || !traffic.heard_last || traffic.acknowledged < traffic.posted) {
    stopping = stopping || told_to_stop();
    for (int i = 0; i < 64; ++i) {
      if (i % 8 == 0) traffic.post_send(stopping);
      traffic.poll();
    }
    ibv_qp_attr now{};
    ibv_qp_init_attr initial{};
    if (VERB(ibv_query_qp)(traffic.pair, &now, IBV_QP_AV, &initial) != 0) fail("cannot query", 0);
    classes.insert(now.ah_attr.grh.traffic_class);
  }
  std::printf("whole: %llu sent, %llu received, classes", static_cast<unsigned long long>(traffic.posted),
              static_cast<unsigned long long>(traffic.expected));
  for (const int each : classes) std::printf(" %d", each);
  std::printf("\n");
  std::fflush(stdout);
  // The peer may still wait for an acknowledgement of ours.
  while (std::fgets(line, sizeof line, stdin) != nullptr) {
  }
  VERB(ibv_destroy_qp)(traffic.pair);
  VERB(ibv_destroy_cq)(traffic.queue);
  VERB(ibv_dealloc_pd)(domain);
  return VERB(ibv_close_device)(context);
}
