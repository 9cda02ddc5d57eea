// The verbs transport under MultiRail, unchanged, on simulated NICs under drawn faults.
#include <gtest/gtest.h>
#include <unistd.h>

#include "ranks/priority/coflow.h"
#include "transport/verbs/backend.h"
#include "unit/rdma_paths/world.h"
#include "unit/transport/fake_world.h"

namespace theseus::simulated {
namespace {

// Long messages between registered buffers, as a GPU's proxy sends them. They are zero except for a stamp on each page,
// so a write from one buffer to another copies only the stamps.
class LongStream final : public Dma {
 public:
  static constexpr size_t kBytes = 512 << 10;

  void open(MultiRail& sender, MultiRail& receiver, const GpuBuffer* gpu) {
    send_ = *sender.send_port(1, 0, 0);
    recv_ = *receiver.recv_port(0, 0, 0);
    require(sender.register_memory({&memory[0], sizeof memory[0], {}, gpu}).ok() &&
                receiver.register_memory({&memory[1], sizeof memory[1], {}, gpu}).ok(),
            "memory is not registered");
    for (uint64_t message = 0; message < kBuffers; ++message) post(message);
  }

  void send() {
    for (; sent < total && sent < send_->released() + kBuffers; ++sent) {
      Buffer& buffer = memory[0][sent % kBuffers];
      for (size_t page = 0; page < kPages; ++page) buffer[page].stamp = stamp(sent, page);
      if (!send_->post_reference(&buffer, kBytes)) return;
    }
  }

  void receive() {
    while (const Message* const message = received < total ? recv_->peek() : nullptr) {
      const Buffer& buffer = memory[1][received % kBuffers];
      require(message->data == &buffer && message->bytes == kBytes, "a message is not in its buffer");
      for (size_t page = 0; page < kPages; ++page)
        require(buffer[page].stamp == stamp(received, page), "a message is wrong");
      recv_->release();
      post(received++ + kBuffers);
    }
  }

  Cargo read(const Nic& nic, const WorkRequest& request) override {
    const uint64_t from = offset_in(0, request.local.address), to = offset_in(1, request.remote);
    if (from >= sizeof memory[0] || to != from) return Dma::read(nic, request);
    return {.label = memory[0][from / kBytes][0].stamp};
  }

  void write(const Nic& nic, const WorkRequest& request, const Cargo& cargo) override {
    if (cargo.label == 0) return Dma::write(nic, request, cargo);
    require(cargo.label >= stamp(received, 0), "a NIC writes a buffer whose message was released");
    const uint64_t to = offset_in(1, request.remote), begin = to % kBytes;
    for (size_t page = (begin + sizeof(Page) - 1) / sizeof(Page); page * sizeof(Page) < begin + request.local.length;
         ++page)
      memory[1][to / kBytes][page].stamp = cargo.label + page;
  }

  uint64_t total = 0, sent = 0, received = 0;

 private:
  struct Page {
    uint64_t stamp;
    char zeros[(16 << 10) - sizeof stamp];
  };
  static constexpr size_t kBuffers = 4, kPages = kBytes / sizeof(Page);
  using Buffer = std::array<Page, kPages>;

  static uint64_t stamp(uint64_t message, size_t page) { return 1 + message * kPages + page; }
  static uint64_t offset_in(int host, uint64_t address) { return address - reinterpret_cast<uintptr_t>(&memory[host]); }
  void post(uint64_t message) {
    for (Page& page : memory[1][message % kBuffers]) page.stamp = 0;
    recv_->post_buffer(&memory[1][message % kBuffers], kBytes);
  }

  static inline Buffer memory[2][kBuffers];  // by host
  SendPort* send_ = nullptr;
  RecvPort* recv_ = nullptr;
};

// Either a long stream from host 0 with a burst of 100 MB, or short ones of which every byte is compared.
class TransportRun final : public Job {
 public:
  explicit TransportRun(uint64_t seed) : world_(seed), is_long_(world_.one_in(3)), has_classes_(world_.one_in(2)) {
    world_.draw_hardware();
    world_.nics = std::min(world_.nics, 4);
    world_.fabric.dma = &long_;
    world_.set({{"NCCL_IB_TIMEOUT", world_.one_of({"", "14", "18"})},
                {"THESEUS_IB_PINNED_BYTES", world_.one_of({"", "", "0"})}});
    open_ranks();
    const GpuBuffer* const gpu = world_.one_in(3) ? &gpu_ : nullptr;
    world_.note(std::string(is_long_ ? "long" : "short") + " messages" + (gpu != nullptr ? " of GPUs" : ""));
    if (is_long_) {
      for (const auto& rank : ranks_) rank->post_all_buffers();
      long_.open(*ranks_[0], *ranks_[1], gpu);
    }
    for (int channel = is_long_ ? 0 : 1 + world_.draw(3); channel-- > 0;) {
      const int source = channel == 0 ? 0 : world_.draw(2), rail = channel == 0 ? 0 : world_.draw(world_.nics);
      testing::CheckedStream& stream =
          streams_.emplace_back(*ranks_[source], *ranks_[1 - source], source, rail, channel);
      loaded_.insert(rail);
      const int memory = world_.draw(4);
      if (memory == 1) stream.use_unregistered_buffers();
      if (memory >= 2) stream.use_registered_buffers(gpu);
      if (memory == 3 && gpu == nullptr) stream.recalls = true;
    }
  }
  ~TransportRun() override { world_.mend(); }

  // Returns what tells two runs apart.
  uint64_t run() {
    if (!world_.one_in(6)) run_healthy();
    for (int parts = world_.one_of({1, 1, 1, 2}); parts > 0; --parts) run_with_faults();
    const int ending = world_.draw(8);
    if (ending < 2) expect_traffic_to_return();
    if (ending == 2) expect_an_error();
    if (ending == 3) leave_early();
    return world_.fabric.digest;
  }

  // A CheckedStream works at both ends at once.
  bool poll(int host) override {
    if (ranks_[host] == nullptr) return false;
    const uint64_t before = messages();
    if (has_classes_ && !ranking_.current()) ranking_ = Ranking();
    if (has_classes_) ranks_[host]->set_urgency(ranking_.of(coflow_key({})));
    host == 0 ? long_.send() : long_.receive();
    for (testing::CheckedStream& stream : streams_) {
      if (host == 1) stream.step();
    }
    if (const Status status = ranks_[host]->progress(); !status.ok()) {
      failure_ = status;
      world_.note(status.message());
      require(may_fail_, "a rank fails although there is a way");
    }
    require(!::testing::Test::HasFatalFailure(), "a message is wrong");
    return messages() != before;
  }

  bool is_idle() const override {
    return !failure_.ok() ||
           (long_.received == long_.total && std::ranges::all_of(streams_, &testing::CheckedStream::done));
  }

 private:
  using Fault = World::Fault;

  void open_ranks() {
    const CommId communicator = random_id();
    std::vector<RemotePeer> peers;
    VerbsBackend::Peers listeners;
    for (const int host : {0, 1}) {
      const std::string name = "host" + std::to_string(host);
      peers.push_back({name, name, std::vector(world_.nics, VerbsBackend::address_of(World::address_of(host)))});
      listeners.listeners.push_back({World::address_of(host)});
    }
    const MultiRailOptions options{.slot_bytes = is_long_ ? LongStream::kBytes : testing::CheckedStream::kSlotBytes,
                                   .slots = 8};
    for (const int host : {0, 1}) {
      std::vector<verbs::Port*> ports(world_.nics);
      for (int rail = 0; rail < world_.nics; ++rail)
        ports[rail] = verbs::port_named(world_.fabric.nic(host, rail).name);
      ranks_[host] = std::make_unique<MultiRail>(VerbsBackend::open(communicator, host, listeners, ports).value(), host,
                                                 peers, options);
    }
  }

  uint64_t messages() const {
    uint64_t count = long_.sent + long_.received;
    for (const testing::CheckedStream& stream : streams_) count += stream.sent + stream.received;
    return count;
  }

  // Returns about the time that it takes. Off their own rail, long messages are copied, so then there are few.
  double queue_a_burst(bool is_full) {
    world_.note("a burst");
    for (Nic& nic : world_.fabric.nics) nic.sent_bytes = 0;
    if (is_long_) long_.total += is_full ? 200 : 5;
    for (testing::CheckedStream& stream : streams_) stream.total += 10 + world_.draw(30);
    return is_long_ ? 6e-5 : 5e-9 * static_cast<double>(world_.poll_ns);
  }

  bool uses_only_own_rails() {
    const auto is_right = [this](const Nic& nic) { return loaded_.contains(nic.rail) || nic.sent_bytes < 1024; };
    return world_.fabric.nic(0, 0).sent_bytes > 0 && std::ranges::all_of(world_.fabric.nics, is_right);
  }

  // Failover may step in while the first queue pairs are being made.
  void run_healthy() {
    queue_a_burst(/*is_full=*/false);
    world_.finish(*this);
    if (world_.fabric.firmware_seconds + world_.kernel.latency > 2e-3) return;
    world_.pause(0.05);
    queue_a_burst(/*is_full=*/true);
    world_.finish(*this);
    require(uses_only_own_rails(), "a healthy job's data leaves its rail");
  }

  // Without any rail, the side channel is a way.
  void run_with_faults() {
    world_.mend();
    for (int burst = 0; burst < 2; ++burst) {
      const double seconds = queue_a_burst(/*is_full=*/false);
      for (int count = burst == 0 ? world_.one_of({0, 1, 1, 1, 2}) : 0; count > 0; --count) {
        Nic& nic = count == 1 ? world_.fabric.nic(world_.draw(2), 0) : world_.draw_nic();
        const auto fault = static_cast<Fault>(world_.draw(static_cast<int>(Fault::Late)));
        world_.sometime(seconds, [this, &nic, fault] { world_.inflict(nic, fault); });
      }
      for (int count = world_.draw(4); count > 0; --count) {
        world_.sometime(world_.one_in(4) ? 0.4 : seconds,
                        [this] { world_.one_in(3) ? world_.disturb_hosts() : world_.disturb_fabric(); });
      }
      world_.finish(*this);
      world_.pause(world_.one_of({0.0, 5e-3, 0.1, 0.7}));
    }
  }

  void expect_traffic_to_return() {
    world_.mend();
    for (int burst = 0; burst < 30 && !has_problem(); ++burst) {
      world_.pause(2);
      queue_a_burst(/*is_full=*/false);
      world_.finish(*this);
      if (uses_only_own_rails()) return;
    }
    report("traffic does not return to its own rail");
  }

  void expect_an_error() {
    world_.mend();
    world_.cut_control_network();
    const int host = world_.draw(2);
    for (int rail = 0; rail < world_.nics; ++rail)
      world_.inflict(world_.fabric.nic(host, rail), world_.one_of({Fault::Silent, Fault::Down, Fault::Dead}));
    may_fail_ = true;
    queue_a_burst(/*is_full=*/false);
    world_.finish(*this);
    require(failure_.message().find("THESEUS_HEARTBEAT_TIMEOUT") != std::string::npos, "no error names the time limit");
  }

  // The keys end with the ranks, so the fabric finds any later access.
  void leave_early() {
    const double seconds = queue_a_burst(/*is_full=*/false);
    world_.run(*this, seconds * world_.draw(100) / 100);
    world_.note("the ranks leave");
    if (world_.one_in(2)) std::swap(ranks_[0], ranks_[1]);
    for (auto& rank : ranks_) {
      rank = nullptr;
      world_.pause(0.1);
    }
  }

  World world_;
  const bool is_long_;
  const bool has_classes_;
  Ranking ranking_;
  testing::CountedGpu gpu_;
  LongStream long_;
  std::deque<testing::CheckedStream> streams_;  // their buffers outlive the ranks
  std::array<std::unique_ptr<MultiRail>, 2> ranks_;
  std::set<int> loaded_ = {0};  // rails
  bool may_fail_ = false;
  Status failure_;
};

TEST(TransportSimulation, MessagesArriveOnceAndInOrderOrFailClearly) {
  for_seeds([](uint64_t seed) { TransportRun(seed).run(); });
}

// In this run, all networks fail while a sender waits for credit.
TEST(TransportSimulation, ASenderWithoutCreditGivesUpToo) { TransportRun(1855).run(); }

TEST(TransportSimulation, ASeedReplays) {
  std::vector<uint64_t> digests;
  for (uint64_t seed = 1; seed <= 8; ++seed) digests.push_back(TransportRun(seed).run());
  for (uint64_t seed = 8; seed >= 1; --seed) EXPECT_EQ(TransportRun(seed).run(), digests[seed - 1]) << "seed " << seed;
}

// A descriptor that has hung up is always ready, so a loop that still watched it would spin, and time would stand
// still.
[[noreturn]] void remove_a_device() {
  alarm(60);
  World world(0);
  const Nic& nic = world.fabric.nic(0, 0);
  for (const int fd : {nic.event_fd, nic.channel_fd}) world.kernel.at(fd).state = Tcp::State::Ended;
  world.pause(1);
  std::cerr << verbs::port_named(nic.name)->status().message();
  _exit(world.kernel.is_watched(nic.event_fd) || world.kernel.is_watched(nic.channel_fd) ? 1 : 0);
}

// In a process of its own, since the port never comes back.
TEST(RemovedDevice, IsNoLongerWatchedAndItsPortSaysWhy) {
  GTEST_FLAG_SET(death_test_style, "threadsafe");
  EXPECT_EXIT(remove_a_device(), ::testing::ExitedWithCode(0), "nic0_0 was removed");
}

}  // namespace
}  // namespace theseus::simulated
