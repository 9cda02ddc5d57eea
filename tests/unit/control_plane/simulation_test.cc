// The real control plane, sessions and event loop over a simulated kernel, under drawn faults.
//
// THESEUS_TEST_SEEDS=FIRST-LAST runs other seeds than the first 500; a seed always replays the same run.
#include <gtest/gtest.h>
#include <malloc.h>

#include <algorithm>
#include <cstdlib>
#include <list>
#include <memory>
#include <random>
#include <string>
#include <vector>

#include "base/env.h"
#include "bootstrap/control/control_plane.h"
#include "bootstrap/frame_session.h"
#include "unit/control_plane/simulated_kernel.h"

namespace theseus::simulated {
namespace {

constexpr int kMostRanks = 4;
constexpr int kMostRails = 3;
constexpr size_t kLongestFrame = 100'000;
constexpr double kLongestWaitForHello = 11;  // seconds for which the server keeps a connection that says nothing
#if defined(__SANITIZE_THREAD__) || defined(__SANITIZE_ADDRESS__)
constexpr const char* kSeeds = "1-20";
#else
constexpr const char* kSeeds = "1-500";
#endif

bool has_failed() { return ::testing::Test::HasFailure(); }

ProcessServer& server() {
  static ProcessServer* const started = [] {
    ProcessServer* const made = ProcessServer::get().value();
    Kernel::get().run(0);  // from its first turn on, the loop takes this thread for its own
    return made;
  }();
  return *started;
}

Address listening_at(Ip ip) {
  const sockaddr_in address = ip.to_sockaddr();
  return server().listen_at(Address::from_sockaddr(reinterpret_cast<const sockaddr*>(&address))).value();
}

std::vector<Address> addresses_of(int rank, int rails, bool at_hub) {
  std::vector<Address> addresses(static_cast<size_t>(rails));
  for (int rail = 0; rail < rails; ++rail) addresses[static_cast<size_t>(rail)] = listening_at({rail, rank, at_hub});
  return addresses;
}

// Mostly short, and sometimes longer than a socket takes at once.
std::string numbered(uint64_t number) {
  const size_t padding = number % 7 == 3 ? number * 7919 % (kLongestFrame - 20) : number % 50;
  return std::to_string(number) + std::string(padding, static_cast<char>('a' + number % 26));
}

// One end of a session that carries numbered frames. The control plane itself ignores a frame that comes twice.
struct StreamEnd {
  FrameSession::Options options(std::vector<Address> addresses, double timeout) {
    FrameSession::Options made;
    made.addresses = std::move(addresses);
    made.max_frame_bytes = kLongestFrame;
    made.max_kept_bytes = 64 * kLongestFrame;
    made.timeout = timeout;
    made.on_frame = [this](const Frame& frame) {
      EXPECT_TRUE(frame.payload == numbered(received)) << "frame " << received << " is " << frame.payload.substr(0, 9);
      ++received;
    };
    made.on_end = [this](FrameSession::End, const std::string& why) { ending = why; };
    return made;
  }

  std::shared_ptr<FrameSession> session;
  uint64_t sent = 0;
  uint64_t received = 0;
  std::string ending;  // empty: none
};

struct Stream {
  StreamEnd at_rank;
  StreamEnd at_hub;
};

class Simulation {
 public:
  explicit Simulation(uint64_t seed)
      : random_(seed),
        ranks_(2 + draw(kMostRanks - 1)),
        rails_(1 + draw(kMostRails)),
        timeout_(one_of<double>({2, 10, 10, 30})),
        period_(heartbeat_period(timeout_)) {
    setenv("THESEUS_HEARTBEAT_TIMEOUT", std::to_string(timeout_).c_str(), 1);
    reload_settings();
    for (int rank = 1; rank < kMostRanks; ++rank) {
      for (const bool at_hub : {false, true}) addresses_of(rank, kMostRails, at_hub);
    }
    kernel_.start_anew();
    idle_sockets_ = kernel_.open_sockets();
    kernel_.latency = one_of<double>({1e-5, 1e-3, 1e-2});
    kernel_.flight_bytes = one_of<size_t>({15'000, 1 << 16});
    if (timeout_ > 2 && draw(3) == 0) change_paths(draw_rank());
    for (int rank = 0; rank < ranks_ && !has_failed(); ++rank) join(rank, seed);
    for (int rank = 1; rank < ranks_; ++rank) open_stream(rank, seed);
    timer_ = server().loop().add_timer(period_, [this] { each_end([](StreamEnd& end) { end.session->heartbeat(); }); });
    calm_down();
  }

  ~Simulation() {
    server().loop().remove_timer(timer_);
    each_end([](StreamEnd& end) { end.session->close(); });
    planes_.clear();
    kernel_.start_anew();
    EXPECT_EQ(kernel_.open_sockets(), idle_sockets_) << "sockets are left open";
  }

  // Returns what tells two runs apart.
  uint64_t run() {
    for (int parts = 1 + draw(3); parts > 0 && !has_failed(); --parts) run_a_part();
    const int ending = draw(3);
    if (!has_failed() && ending == 0) expect_a_verdict_on_silence(draw_rank());
    if (!has_failed() && ending == 1) expect_a_departure(draw(ranks_));
    return kernel_.digest;
  }

  void run_a_part() {
    double at = 0;
    for (int faults = 2 + draw(10); faults > 0; --faults) {
      at += period_ * fraction() * one_of<double>({0.002, 0.1, 1, 5});
      kernel_.after(at, [this] { disturb(); });
    }
    const uint64_t end_ns = kernel_.now() + static_cast<uint64_t>(at * 1e9);
    while (kernel_.now() <= end_ns && !has_failed()) {
      kernel_.run(fraction() * at / 2 + 1e-3);
      gather();
    }
    calm_down();
    if (draw(2) == 0 && !has_failed()) run_through_an_outage(draw_rank());
  }

 private:
  int draw(int end) { return static_cast<int>(random_() % static_cast<uint64_t>(end)); }
  double fraction() { return draw(1000) / 1000.0; }
  int draw_rank() { return 1 + draw(ranks_ - 1); }
  template <class T>
  T one_of(const std::vector<T>& values) {
    return values[random_() % values.size()];
  }
  ControlPlane& plane(int rank) { return *planes_[static_cast<size_t>(rank)]; }
  void each_end(const std::function<void(StreamEnd&)>& visit) {
    for (Stream& stream : streams_) {
      for (StreamEnd* end : {&stream.at_rank, &stream.at_hub}) {
        if (end->session != nullptr) visit(*end);
      }
    }
  }

  void join(int rank, uint64_t seed) {
    std::vector<std::vector<Address>> listeners(1);
    for (int other = 1; other < ranks_; ++other) listeners.push_back(addresses_of(other, rails_, false));
    const std::vector<Address> hub = rank == 0 ? std::vector<Address>() : addresses_of(rank, rails_, true);
    auto joined = ControlPlane::connect({seed, 1}, rank, ranks_, hub, Deadline::after(timeout_), {}, listeners);
    ASSERT_TRUE(joined.ok()) << joined.status().message();
    planes_.push_back(std::move(*joined));
  }

  void open_stream(int rank, uint64_t seed) {
    Stream& stream = streams_.emplace_back();
    Hello hello;
    hello.communicator = {seed, 1};
    hello.purpose = Purpose::Monitor;
    hello.source = hello.destination = rank;
    const auto options = stream.at_hub.options(addresses_of(rank, rails_, false), timeout_);
    server().register_handler(hello.communicator, hello.purpose, rank, [&](const Hello& said, Socket socket) {
      std::shared_ptr<FrameSession>& session = stream.at_hub.session;
      if (session != nullptr) return session->offer(said, std::move(socket));
      session = FrameSession::accept(server(), said, std::move(socket), options);
    });
    stream.at_rank.session =
        FrameSession::dial(server(), hello, {}, stream.at_rank.options(addresses_of(rank, rails_, true), timeout_));
    EXPECT_TRUE(kernel_.run(timeout_, [&] { return stream.at_rank.session->is_connected(); }));
    server().unregister_handler(hello.communicator, hello.purpose, rank);
  }

  // One path keeps working. The others do anything, also in one direction only.
  void change_paths(int rank) {
    const int kept = draw(rails_);
    for (int rail = 0; rail < rails_; ++rail) {
      for (const bool at_hub : {false, true}) {
        kernel_.mute.erase({rail, rank, at_hub});
        if (rail != kept && draw(3) > 0) kernel_.mute.insert({rail, rank, at_hub});
      }
    }
  }

  void cut(int rank) {
    for (int rail = 0; rail < rails_; ++rail) {
      const int ways = 1 + draw(3);
      if (ways != 1) kernel_.mute.insert({rail, rank, true});
      if (ways != 2) kernel_.mute.insert({rail, rank, false});
    }
  }

  // A reset may reach only one end.
  void break_connections(int rank) {
    const int how = draw(3);
    for (const std::shared_ptr<Tcp>& end : kernel_.connections(rank)) {
      if (draw(3) == 0) continue;
      const std::shared_ptr<Tcp> peer = end->peer.lock();
      if (how != 0 && peer != nullptr) end->forgotten = peer->forgotten = true;
      if (how != 1) Kernel::reset(*end);
    }
  }

  void send_frames() {
    each_end([this](StreamEnd& end) {
      for (int count = draw(6); count > 0; --count) end.session->send(1, numbered(end.sent++));
    });
  }

  void disturb() {
    draw(3) == 0 ? change_paths(draw_rank()) : break_connections(draw_rank());
    send_frames();
  }

  void run_through_an_outage(int rank) {
    send_frames();
    kernel_.run(fraction() * one_of<double>({kernel_.latency, period_}));
    cut(rank);
    const double outage = timeout_ * one_of<double>({fraction(), 0.999});
    kernel_.after(outage * fraction(), [this, rank] { break_connections(rank); });
    kernel_.after(outage, [this, rank] { change_paths(rank); });
    draw(2) == 0 ? gather() : send_frames();
    kernel_.run(outage + 1e-3);
    calm_down();
  }

  void gather() {
    std::vector<std::string> blobs(planes_.size());
    for (std::string& blob : blobs) blob = numbered(random_() % 1000);
    for (int rank = 0; rank < ranks_; ++rank) {
      kernel_.callers.emplace_back([&, rank] {
        const auto table = plane(rank).all_gather(blobs[static_cast<size_t>(rank)], 3 * timeout_);
        ASSERT_TRUE(table.ok()) << "rank " << rank << ": " << table.status().message();
        EXPECT_TRUE(*table == blobs) << "rank " << rank << " has a wrong table";
      });
    }
    while (!kernel_.callers.empty()) kernel_.block(0, {});
  }

  // Paths that are dead stay so.
  void calm_down() {
    kernel_.run(silence_limit(timeout_) + period_);
    for (size_t rank = 0; rank < planes_.size(); ++rank) {
      EXPECT_TRUE(planes_[rank]->status().ok()) << "rank " << rank << ": " << planes_[rank]->status().message();
      EXPECT_EQ(planes_[rank]->departures()->count(), 0U) << planes_[rank]->departures()->at(0).message;
    }
    for (const Stream& stream : streams_) {
      EXPECT_EQ(stream.at_rank.ending + stream.at_hub.ending, "");
      EXPECT_EQ(stream.at_rank.received, stream.at_hub.sent);
      EXPECT_EQ(stream.at_hub.received, stream.at_rank.sent);
    }
    // Two ends of two sessions for each rank, and nothing of the attempts to connect.
    const size_t needed = idle_sockets_ + 4 * static_cast<size_t>(ranks_) - 2;
    kernel_.run(kLongestWaitForHello, [&] { return kernel_.open_sockets() <= needed; });
    EXPECT_LE(kernel_.open_sockets(), needed);
  }

  void expect_a_verdict_on_silence(int silent) {
    kernel_.run(fraction() * period_);
    for (int rail = 0; rail < rails_; ++rail) kernel_.mute.insert({{rail, silent, true}, {rail, silent, false}});
    if (draw(2) == 0) break_connections(silent);
    const auto failed = [](const auto& each) { return each->failed(); };
    EXPECT_FALSE(kernel_.run(timeout_, [&] { return std::ranges::any_of(planes_, failed); })) << "a verdict too early";
    kernel_.run(3 * period_ + 0.1);
    for (int rank = 0; rank < ranks_; ++rank) {
      const Status status = plane(rank).status();
      ASSERT_EQ(status.code(), Code::RemoteError) << "rank " << rank << " has no verdict in time";
      const std::string peer = "rank " + std::to_string(rank == silent ? 0 : silent) + " (";
      for (const char* part : {peer.c_str(), "THESEUS_HEARTBEAT_TIMEOUT", "tried 10."}) {
        EXPECT_NE(status.message().find(part), std::string::npos) << status.message();
      }
    }
  }

  // The end of a process needs no timeout, even if its connections were lost just before.
  void expect_a_departure(int killed) {
    if (draw(2) == 0) break_connections(killed == 0 ? draw_rank() : killed);
    kernel_.kill(killed);
    kernel_.run(4 * period_);
    for (int rank = 0; rank < ranks_; ++rank) {
      if (rank == killed) continue;
      EXPECT_TRUE(plane(rank).status().ok()) << plane(rank).status().message();
      EXPECT_EQ(plane(rank).departures()->count(), 1U) << "on rank " << rank;
      EXPECT_NE(plane(rank).departures()->message_of(killed).find("ended abruptly"), std::string::npos);
    }
  }

  Kernel& kernel_ = Kernel::get();
  std::mt19937_64 random_;
  const int ranks_;
  const int rails_;
  const double timeout_;  // THESEUS_HEARTBEAT_TIMEOUT
  const double period_;
  size_t idle_sockets_ = 0;
  std::vector<std::unique_ptr<ControlPlane>> planes_;
  std::list<Stream> streams_;
  EventLoop::TimerId timer_ = 0;
};

TEST(ControlPlaneSimulation, FramesArriveOnceAndInOrderAndOnlyTheDeadAreCalledDead) {
  const char* const seeds = std::getenv("THESEUS_TEST_SEEDS");
  const std::string range = seeds == nullptr ? kSeeds : seeds;
  const uint64_t last = std::stoull(range.substr(range.find('-') + 1));
  for (uint64_t seed = std::stoull(range); seed <= last && !HasFailure(); ++seed) {
    SCOPED_TRACE("THESEUS_TEST_SEEDS=" + std::to_string(seed));
    Simulation(seed).run();
  }
}

TEST(ControlPlaneSimulation, ASeedReplays) {
  std::vector<uint64_t> digests;
  for (uint64_t seed = 1; seed <= 10; ++seed) digests.push_back(Simulation(seed).run());
  for (uint64_t seed = 10; seed >= 1; --seed) EXPECT_EQ(Simulation(seed).run(), digests[seed - 1]) << "seed " << seed;
  EXPECT_EQ(std::set(digests.begin(), digests.end()).size(), digests.size());
}

// Buffers keep the size of their largest content, so the heap is compared at its lowest.
TEST(ControlPlaneSimulation, MemoryStaysFlatOverThousandsOfFaults) {
  Simulation simulation(1);
  const auto least_heap = [&] {
    size_t least = SIZE_MAX;
    for (int part = 0; part < 100 && !HasFailure(); ++part) {
      simulation.run_a_part();
      const struct mallinfo2 heap = mallinfo2();
      least = std::min(least, heap.uordblks + heap.hblkhd);
    }
    return least;
  };
  const size_t early = least_heap();
  least_heap();
  EXPECT_LE(least_heap(), early + kLongestFrame);
}

}  // namespace
}  // namespace theseus::simulated
