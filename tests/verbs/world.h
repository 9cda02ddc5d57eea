// Two ranks of one process on the RDMA devices rxe<rank>_<rail>: the emulator's, or with THESEUS_TEST_VERBS=real those
// of Soft-RoCE, as the virtual machine's topology of 2 hosts with 2 NICs has them.
#pragma once

#include <dlfcn.h>
#include <gtest/gtest.h>

#include <atomic>
#include <cstdlib>
#include <deque>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "transport/multirail/multirail.h"
#include "transport/verbs/backend.h"
#include "unit/leveller_shim/program/links.h"
#include "unit/transport/fake_world.h"

namespace theseus::testing {

inline constexpr int kVerbsRails = 2;

inline bool on_real_verbs() { return std::getenv("THESEUS_TEST_VERBS") != nullptr; }

#define EMULATOR(function) reinterpret_cast<decltype(&(function))>(dlsym(RTLD_DEFAULT, #function))

// For tests of what Soft-RoCE cannot be made to do. Their suites are named Emulated*, and a run on it leaves them out.
class OnEmulator : public ::testing::Test {
 protected:
  void SetUp() override {
    ASSERT_FALSE(on_real_verbs()) << "unset THESEUS_TEST_VERBS, or add --gtest_filter=-Emulated*";
  }
};

inline std::string device_name(int rank, int rail) { return "rxe" + std::to_string(rank) + "_" + std::to_string(rail); }

inline verbs::Port& port_of(int rank, int rail) {
  const std::vector<verbs::Port*>& ports = verbs::ports().usable;
  return *ports.at(
      static_cast<size_t>(std::ranges::find(ports, device_name(rank, rail), &verbs::Port::name) - ports.begin()));
}

inline void set_link(int rank, int rail, LinkState state) {
  if (!on_real_verbs()) return EMULATOR(emulated_verbs_set_link)(device_name(rank, rail).c_str(), state);
  const std::string nic = std::to_string(rank) + "n" + std::to_string(rail);
  const std::string bridge = state == LinkState::Silent ? " nomaster" : " master rail" + std::to_string(rail);
  const std::string command = "ip link set h" + nic + (state == LinkState::Down ? " down" : " up") +
                              " && ip -n switch link set p" + nic + bridge;
  ASSERT_EQ(std::system(command.c_str()), 0) << command;  // NOLINT(*-command-processor,cert-env33-c): our own text
}

class VerbsWorld {
 public:
  static Address server() { return ProcessServer::get().value()->addresses()->front(); }

  // `listeners`: where the side channels of both ranks dial. `crossed`: rank 1 lists its ports in reverse.
  explicit VerbsWorld(int rails = kVerbsRails, size_t slot_bytes = CheckedStream::kSlotBytes,
                      const std::vector<Address>& listeners = {server()}, double patience = 0, bool crossed = false) {
    const CommId communicator = random_id();
    std::vector<std::unique_ptr<NetBackend>> backends;
    for (int rank = 0; rank < 2; ++rank) {
      std::vector<verbs::Port*> ports;
      ports.reserve(static_cast<size_t>(rails));
      for (int rail = 0; rail < rails; ++rail) ports.push_back(&port_of(rank, rail));
      if (crossed && rank == 1) std::ranges::reverse(ports);
      backends.push_back(VerbsBackend::open(communicator, rank, {{listeners, listeners}, patience}, ports).value());
      const std::string host = "host" + std::to_string(rank) + "/" + std::to_string(communicator.low);
      peers_.push_back({host, host, std::vector<RailAddress>(ports.size(), backends.back()->listen(0).value())});
      for (int rail = 0; crossed && rail < rails; ++rail) {
        const int other = rails - 1 - rail;
        peers_.back().paired.pairs.push_back(rank == 1 ? RailPair{rail, other} : RailPair{other, rail});
        ++peers_.back().paired.primary;
      }
    }
    MultiRailOptions options = MultiRailOptions::of_this_process(slot_bytes, 8).value();
    options.clock = [set = set_ns] { return *set != 0 ? set->load() : now_ns(); };
    for (int rank = 0; rank < 2; ++rank) {
      ranks.push_back(std::make_unique<MultiRail>(std::move(backends[rank]), rank, peers_, options));
    }
    communicator_ = communicator;
  }
  ~VerbsWorld() {
    for (const auto& [rank, rail] : touched_) set_link(rank, rail, LinkState::Up);
    const Deadline deadline = Deadline::after(30);
    for (const auto& [rank, rail] : touched_) {
      while (!port_of(rank, rail).up() && !deadline.expired()) ::poll(nullptr, 0, 5);
    }
  }
  VerbsWorld(const VerbsWorld&) = delete;
  VerbsWorld& operator=(const VerbsWorld&) = delete;

  CheckedStream& stream(int source, int rail, int channel = 0) {
    return streams.emplace_back(*ranks[source], *ranks[1 - source], source, rail, channel);
  }
  // In both directions on every rail.
  void open_all() {
    for (int index = 0; index < 2 * kVerbsRails; ++index) stream(index % 2, index / 2);
  }
  void link(int rank, int rail, LinkState state) {
    touched_.emplace(rank, rail);
    set_link(rank, rail, state);
  }
  // Of what rank 0 sends.
  FlowCounters& flow(int rail) { return flow_counters(peers_[1].identity, rail); }

  // Returns the first failure.
  Status step() {
    for (CheckedStream& each : streams) each.step();
    for (const auto& each : ranks) THESEUS_TRY(each->progress());
    ranks[0]->wait(200'000);
    return {};
  }
  void run_until(const std::function<bool()>& done) {
    const Deadline deadline = Deadline::after(120);
    while (!done() && !::testing::Test::HasFailure()) {
      const Status status = step();
      ASSERT_TRUE(status.ok()) << status.message();
      ASSERT_FALSE(deadline.expired()) << "no progress";
    }
  }
  // So many more on every stream, until they have arrived.
  void exchange(uint64_t messages) {
    for (CheckedStream& each : streams) each.total += messages;
    run_until([this] { return std::ranges::all_of(streams, &CheckedStream::done); });
  }

  // A side channel to rank 1 that claims to be rank 0's, to send what no correct peer would. It has connection 0.
  Socket impersonate(uint64_t ring_bytes) const {
    const Hello hello{.communicator = communicator_, .purpose = Purpose::Verbs, .source = 0, .destination = 1};
    Socket socket = ProcessServer::connect({server()}, hello, Deadline::after(10)).value();
    signal(socket, verbs::Signal::Attach,
           WireWriter()
               .number(int32_t{0})
               .number(int32_t{0})
               .number(ring_bytes)
               .number(uint32_t{verbs::kMaxLanes})
               .take());
    return socket;
  }
  static void signal(const Socket& socket, verbs::Signal signal, const std::string& payload) {
    const std::string bytes = WireWriter().number(uint32_t{0}).raw(payload).take();
    ASSERT_TRUE(send_frame(socket, static_cast<uint32_t>(signal), bytes, Deadline::after(10)).ok());
  }

  // Not 0: the time that the multi-rail layer sees.
  const std::shared_ptr<std::atomic<uint64_t>> set_ns = std::make_shared<std::atomic<uint64_t>>(0);
  std::deque<CheckedStream> streams;  // their buffers outlive the ranks
  std::vector<std::unique_ptr<MultiRail>> ranks;

 private:
  CommId communicator_;
  std::vector<RemotePeer> peers_;
  std::set<std::pair<int, int>> touched_;
};

}  // namespace theseus::testing
