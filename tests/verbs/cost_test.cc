// What the benchmark verbs_cost counts with callgrind: the instructions inside the functions named counted_*.
// THESEUS_TEST_MESSAGES is their number, and THESEUS_TEST_MESSAGE_BYTES their size. With THESEUS_TEST_REGISTERED=1 the
// buffers are registered.
#include "unit/transport/proxy_testing.h"
#include "world.h"

namespace theseus {

[[gnu::noinline]] bool counted_send(MultiRail& links, SendPort& port, const void* data, size_t bytes) {
  return port.post_reference(data, bytes) && links.progress().ok();
}

[[gnu::noinline]] bool counted_send_rest(MultiRail& links, SendPort& port) {
  return port.released() <= port.posted() && links.progress().ok();
}

[[gnu::noinline]] void counted_receive_into(RecvPort& port, void* data, size_t bytes) { port.post_buffer(data, bytes); }

[[gnu::noinline]] bool counted_receive(RecvPort& port, size_t bytes) {
  const Message* const message = port.peek();
  const bool whole = message != nullptr && message->bytes == bytes;
  if (whole) port.release();
  return whole;
}

// One pass of a proxy's thread.
[[gnu::noinline]] bool counted_send_pass(MultiRail& links, ProxyEnd& end) {
  return end.advance().ok() && links.progress().ok();
}
[[gnu::noinline]] bool counted_receive_pass(ProxyEnd& end, MultiRail& links) {
  return end.advance().ok() && links.progress().ok();
}

namespace {

// A slow rail gets short writes, and under callgrind every rail is slow. So the clock is that of 400 Gbit/s.
class FastRail {
 public:
  explicit FastRail(testing::VerbsWorld& world) : world_(world) { *world.set_ns = now_ns(); }
  ~FastRail() { *world_.set_ns = 0; }
  FastRail(const FastRail&) = delete;
  FastRail& operator=(const FastRail&) = delete;
  // Failover does the same once it has measured the rail.
  void fit_buffer() {
    static_cast<RailSendPort&>(**world_.ranks[0]->send_port(1, 0, 0)).fit_buffer(kBytesPerNs * 1e9, kBytesPerNs * 1e9);
  }
  void pass(size_t bytes) { *world_.set_ns += bytes / kBytesPerNs; }

 private:
  static constexpr size_t kBytesPerNs = 50;
  testing::VerbsWorld& world_;
};

size_t size_from(const char* variable, size_t otherwise) {
  const char* const text = std::getenv(variable);
  return text == nullptr ? otherwise : std::stoul(text);
}

// So the count has no idle polling in it.
TEST(VerbsCost, AMessageNeedsOneCallAtEachEndForEachWrite) {
  if (testing::on_real_verbs()) GTEST_SKIP() << "only the emulator delivers on request: run make test";
  const size_t bytes = size_from("THESEUS_TEST_MESSAGE_BYTES", 1000);
  std::string from(bytes, 'a'), to(bytes, 0);
  testing::VerbsWorld world(testing::kVerbsRails, std::max<size_t>(bytes, 128 << 10));
  FastRail rail(world);
  world.stream(0, 0);
  world.exchange(20);
  if (size_from("THESEUS_TEST_REGISTERED", 0) != 0) {
    ASSERT_TRUE(world.ranks[0]->register_memory({from.data(), bytes}).ok());
    ASSERT_TRUE(world.ranks[1]->register_memory({to.data(), bytes}).ok());
  }
  SendPort& send = **world.ranks[0]->send_port(1, 0, 0);
  RecvPort& recv = **world.ranks[1]->recv_port(0, 0, 0);
  rail.fit_buffer();
  for (size_t left = size_from("THESEUS_TEST_MESSAGES", 20); left > 0; --left) {
    rail.pass(bytes);
    counted_receive_into(recv, to.data(), bytes);
    EMULATOR(emulated_verbs_deliver)();
    ASSERT_TRUE(counted_send(*world.ranks[0], send, from.data(), bytes));
    EMULATOR(emulated_verbs_deliver)();
    for (size_t writes = 1; !counted_receive(recv, bytes); ++writes) {
      ASSERT_LE(writes, bytes / verbs::kShortWriteBytes);
      EMULATOR(emulated_verbs_deliver)();
      ASSERT_TRUE(counted_send_rest(*world.ranks[0], send));
      EMULATOR(emulated_verbs_deliver)();
    }
    EMULATOR(emulated_verbs_deliver)();
  }
  EXPECT_EQ(to, from);
}

// The flags are set as by kernels that are never the limit, so there is no idle pass.
TEST(ProxyCost, FullSlotsNeedAtMostTwoPassesEach) {
  if (testing::on_real_verbs()) GTEST_SKIP() << "only the emulator delivers on request: run make test";
  constexpr uint32_t kBytes = kGpuNetworkSlotBytes;
  const uint64_t messages = size_from("THESEUS_TEST_MESSAGES", 20);
  std::vector<ProxyContext> contexts;
  std::vector<std::unique_ptr<ProxyEnd>> ends;
  testing::VerbsWorld world(testing::kVerbsRails, kBytes);
  FastRail rail(world);
  contexts.reserve(2);
  for (int rank = 0; rank < 2; ++rank) {
    world.ranks[rank]->post_all_buffers();
    contexts.push_back({proxy_test::emulator(), 0, *world.ranks[rank]});
    ends.push_back(ProxyEnd::make(contexts.back(), {1 - rank, rank == 0}, {kBytes}, nullptr).value());
    ASSERT_TRUE(ends.back()->open().ok());
    ends.back()->announce(1 + messages);
  }
  const device::Link &out = ends[0]->link(), &in = ends[1]->link();
  uint64_t posted = 0;
  const auto run_kernels = [&](uint64_t most) {
    for (; posted < std::min<uint64_t>(*out.taken + out.slot_count, most); ++posted) {
      out.posted[posted % out.slot_count] = device::posted_word(posted + 1, 0, kBytes);
    }
    while (in.posted[*in.taken % in.slot_count] == device::posted_word(*in.taken + 1, 0, kBytes)) ++*in.taken;
  };
  world.run_until([&] {
    run_kernels(1);
    return !ends[0]->advance().ok() || !ends[1]->advance().ok() || *in.taken == 1;
  });
  rail.fit_buffer();
  for (uint64_t passes = 0; *in.taken <= messages; ++passes) {
    ASSERT_LE(passes, 2 * messages + 4);
    rail.pass(kBytes);
    run_kernels(1 + messages);
    ASSERT_TRUE(counted_send_pass(*world.ranks[0], *ends[0]));
    EMULATOR(emulated_verbs_deliver)();
    ASSERT_TRUE(counted_receive_pass(*ends[1], *world.ranks[1]));
    EMULATOR(emulated_verbs_deliver)();
  }
}

}  // namespace
}  // namespace theseus
