// The net plugin over TCP and over RDMA, under overlapping faults that begin while connections open, send and close.
//
// NCCL's transports would deliver every message: each outage of a NIC ends before they give up, and their connections
// need no control network once they are open.
#include <gtest/gtest.h>

#include "unit/rdma_paths/short_connections.h"

namespace theseus::simulated {
namespace {

using Event = ShortConnections::Event;
using Connection = ShortConnections::Connection;

class LifetimeRun {
 public:
  LifetimeRun(uint64_t seed, bool over_tcp)
      : over_tcp_(over_tcp), world_(seed), job_(with_hardware(world_), over_tcp) {}

  void run() {
    add_early_connections();
    const size_t early = job_.connections.size();
    for (int count = 2 + world_.draw(8); count > 0; --count) add_connection(/*is_early=*/false);
    set_limits();
    for (int count = world_.one_of({2, 2, 3}); count > 0; --count)
      triggers_.push_back({static_cast<Event>(world_.draw(5)), world_.draw(6), count});
    job_.on_event = [this](Event event) { trigger(event); };
    if (ending_ == Ending::Abort) return abort();
    if (ending_ == Ending::Exit) exit_when_sent();
    world_.run(job_, 150);
    for (size_t index = 0; const Connection& each : job_.connections) {
      const bool is_owed = over_tcp_ || !control_stays_out_ || index++ < early;
      require(!is_owed || lacks_descriptors() || each.has_done(1) || has_failed(each), "a message does not arrive");
    }
    if (lacks_descriptors()) return;  // the job ends at that error
    finish();
    std::ranges::for_each(job_.connections, [this](const Connection& each) { check_outcome(each); });
  }

 private:
  enum class Ending { Close, Exit, Abort };
  struct Trigger {
    Event event;
    int skips;
    int number;
  };

  static World& with_hardware(World& world) {
    world.draw_hardware();
    world.nics = std::min(world.nics, 4);
    world.kernel.latency = world.one_of({5e-5, 5e-5, 2e-3, 0.04, 0.3, 0.6});
    world.fabric.latency_ns = world.one_of<uint64_t>({2'000, 2'000, 300'000, 20'000'000});
    world.note("round trips of " + std::to_string(2 * world.kernel.latency) + " s over TCP, and of " +
               std::to_string(2 * world.fabric.latency_ns) + " ns over RDMA");
    world.set({});
    return world;
  }
  uint64_t within(double seconds) {
    return world_.kernel.now() + 1 + static_cast<uint64_t>(seconds * 1e6 * world_.draw(1000));
  }
  static bool has_failed(const Connection& each) { return !each.sides[0].failure.ok() || !each.sides[1].failure.ok(); }

  void add_connection(bool is_early) {
    std::vector<size_t> sizes(world_.one_of({1, 1, 2, 5}));
    for (size_t& size : sizes) size = world_.one_of({0, 8, 1000, 1000, 20'000, 150'000});
    const int source = ending_ == Ending::Exit ? 0 : world_.draw(2);
    Connection& connection = job_.add(source, world_.draw(world_.nics), std::move(sizes));
    connection.tags = world_.one_of({1, 1, 2});
    connection.closes = ending_ == Ending::Close;
    for (ShortConnections::Side& side : connection.sides) {
      side.begins_at = is_early ? 0 : within(world_.one_of({1e-3, 1.0, 8.0}));
      side.posts_at = is_early ? UINT64_MAX : 0;
    }
  }

  // These are open before the first fault.
  void add_early_connections() {
    for (int count = world_.draw(7); count > 0; --count) add_connection(/*is_early=*/true);
    world_.run(job_, 5 + 20 * world_.kernel.latency);
    for (Connection& connection : job_.connections) {
      for (ShortConnections::Side& side : connection.sides) side.posts_at = within(world_.one_of({1e-3, 1.0, 8.0}));
    }
  }

  // Locked memory is enough for NCCL. Descriptors need not be, and then the error must name them.
  void set_limits() {
    const size_t ends = 2 * job_.connections.size();
    if (world_.one_in(3)) {
      world_.fabric.lockable_bytes = ends * ShortConnections::kRegisteredBytes * 5 / 4;
      world_.note("locked memory is limited");
    }
    if (ending_ != Ending::Close || !world_.one_in(6)) return;
    world_.kernel.most_sockets = world_.kernel.open_sockets() + world_.draw(static_cast<int>(ends));
    world_.note("descriptors are limited");
  }
  bool lacks_descriptors() const {
    const auto names_them = [](const ShortConnections::Side& side) {
      return side.failure.message().find("ulimit -n") != std::string::npos;
    };
    return std::ranges::any_of(job_.connections,
                               [&](const Connection& each) { return std::ranges::any_of(each.sides, names_them); });
  }

  void trigger(Event event) {
    for (Trigger& each : triggers_) {
      if (each.event != event || each.skips-- != 0) continue;
      const double delay = world_.one_of({0.0, 1.0, 3.0, 8.0}) * world_.kernel.latency + world_.one_of({0.0, 0.0, 1.0});
      world_.sometime(delay, [this, number = each.number] {
        // At most two outages of NICs, which together are shorter than a NIC's retries.
        number == 3 || world_.one_in(4) ? strike_control() : strike_nics(world_.one_of({0.3, 3.0, 7.0, 12.0}));
        if (world_.one_in(3)) world_.sometime(1.5, [this] { strike_control(); });
      });
    }
  }

  void mute(Ip ip, double seconds) {
    ++mutes_[ip];
    world_.kernel.mute.insert(ip);
    world_.after(seconds, [this, ip] {
      if (--mutes_[ip] == 0) world_.kernel.mute.erase(ip);
    });
  }

  void strike_nic(int host, int rail, World::Fault fault, double seconds) {
    world_.inflict(world_.fabric.nic(host, rail), fault, seconds);
    if (fault != World::Fault::Deaf) mute(World::ip_of(host, 1 + rail), seconds);
    if (fault != World::Fault::Mute) mute(World::ip_of(1 - host, 1 + rail), seconds);
  }

  void strike_nics(double seconds) {
    using Fault = World::Fault;
    const int host = world_.draw(2), only = world_.one_in(2) ? world_.draw(world_.nics) : -1;
    const Fault fault = world_.one_of({Fault::Down, Fault::Down, Fault::Silent, Fault::Mute, Fault::Deaf});
    for (int rail = 0; rail < world_.nics; ++rail) {
      if (only < 0 || rail == only) strike_nic(host, rail, fault, seconds);
    }
  }

  void strike_control() {
    if (world_.one_in(4)) {
      world_.note("the control connections are reset");
      for (const std::shared_ptr<Tcp>& end : world_.kernel.connections(1)) {
        if (end->ip.rail == 0) Kernel::reset(*end);
      }
      return;
    }
    const double seconds = world_.one_of({1.0, 7.0, 1e6, 1e6});
    control_stays_out_ |= seconds > 100;
    world_.note("the control network is out for " + std::to_string(seconds));
    for (const int host : {0, 1}) mute(World::ip_of(host), seconds);
  }

  void exit_when_sent() {
    const auto has_sent = [this] {
      return std::ranges::all_of(job_.connections, [](const Connection& each) { return each.has_done(0); });
    };
    for (int step = 0; step < 3000 && !has_sent(); ++step) world_.run(job_, 0.05);
    if (!has_sent()) return;
    world_.note("the senders' process ends");
    world_.kernel.kill(0);
  }

  void abort() {
    world_.run(job_, 1e-3 * world_.draw(world_.one_of({10, 3000})));
    for (int rail = 0; rail < world_.nics; ++rail) strike_nic(1, rail, World::Fault::Silent, 1e6);
    if (world_.one_in(2)) world_.cut_control_network();
    world_.run(job_, world_.one_of({0.5, 9.0}));
    const double idle = world_.one_of({0.0, 2.0});
    world_.pause(idle);
    world_.note("host 0 aborts");
    const uint64_t began = world_.kernel.now();
    job_.close_all(0);
    // Only sends of the last 2 s get time for failover, all together.
    require(static_cast<double>(world_.kernel.now() - began) / 1e9 + idle < 2.01, "an abort waits");
    finish();
  }

  void finish() {
    triggers_.clear();
    world_.mend();
    world_.finish(job_, 200);
  }

  // NCCL's sender fails too if its last acknowledgement is lost, and the receiver then closes its queue pair.
  void check_outcome(const Connection& connection) const {
    if (lacks_descriptors()) return;
    require(connection.has_done(1), "a message is lost");
    require(connection.has_done(0) || !over_tcp_, "a send fails");
  }

  const bool over_tcp_;
  World world_;
  const Ending ending_ =
      world_.one_of({Ending::Close, Ending::Close, over_tcp_ ? Ending::Exit : Ending::Close, Ending::Abort});
  std::vector<Trigger> triggers_;
  std::map<Ip, int> mutes_;
  bool control_stays_out_ = false;
  ShortConnections job_;
};

class Lifetime : public ::testing::TestWithParam<bool> {};

TEST_P(Lifetime, WhatNcclWouldDeliverArrivesAndAnAbortIsQuick) {
  for_seeds([](uint64_t seed) { LifetimeRun(seed, GetParam()).run(); }, 150);
}

// NCCL holds a socket for each end over either transport.
TEST_P(Lifetime, AHealthyJobHoldsAboutAsManyDescriptorsAsNccl) {
  constexpr size_t kConnections = 32;
  World world(0);
  world.nics = 4;
  world.set({});
  const size_t before = world.kernel.open_sockets();
  ShortConnections job(world, GetParam());
  for (int index = 0; std::cmp_less(index, kConnections); ++index)
    job.add(index % 2, index / 2 % world.nics, {1000, 100'000}).closes = false;
  world.finish(job);
  world.pause(5);
  EXPECT_LE(world.kernel.open_sockets() - before, 2 * kConnections * 5 / 4);
}

INSTANTIATE_TEST_SUITE_P(Plugin, Lifetime, ::testing::Bool(),
                         [](const auto& info) { return info.param ? "Tcp" : "Rdma"; });

}  // namespace
}  // namespace theseus::simulated
