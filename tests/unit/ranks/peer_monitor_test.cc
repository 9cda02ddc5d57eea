// The peer monitor over connections that are reset.
#include "ranks/peer_monitor.h"

#include <gtest/gtest.h>

#include <atomic>
#include <cstdint>
#include <memory>
#include <vector>

#include "bootstrap/control/control_plane.h"
#include "bootstrap/process_server.h"
#include "transport/peer.h"
#include "unit/bootstrap/ranks.h"
#include "unit/bootstrap/relay.h"

namespace theseus {
namespace {

using testing::eventually;

TEST(PeerMonitor, SurvivesResetsAndHearsTheRankLeave) {
  const CommId id = random_id();
  const Address listener = ProcessServer::get().value()->loopback_address();
  const Deadline deadline = Deadline::after(60);
  const Patience patience{[](int) { return true; }};
  const auto hub = ControlPlane::connect(id, 0, 3, {}, deadline, patience).value();
  const auto leaf = ControlPlane::connect(id, 1, 3, {listener}, deadline, patience).value();
  testing::Relay relay(listener);
  std::vector<Peer> peers(3);
  peers[0].server = {relay.address()};
  peers[1].server = {listener};
  for (Peer& peer : peers) peer.patience = 600;
  std::atomic<uint64_t> next_request{7};
  const auto monitored = PeerMonitor::open(id, 0, peers, *hub, next_request).value();
  const auto watcher = PeerMonitor::open(id, 1, peers, *leaf, next_request).value();

  const Departures& departures = *leaf->departures();
  // Monitoring begins only after some rank has left.
  ControlPlane::connect(id, 2, 3, {listener}, deadline, patience).value()->close();
  ASSERT_TRUE(eventually([&] { return departures.count() == 1; }));
  departures.probe(0);
  // Departures keeps the lowest position, so only falling ones show that heartbeats arrive.
  for (uint32_t position = 6; position > 2; --position) {
    next_request = position;
    ASSERT_TRUE(eventually([&] { return departures.lacks_a_rank(position); }));
    relay.reset();
  }
  EXPECT_EQ(departures.count(), 1u);
  monitored->leave({Departure::Kind::Orderly, "it is done"});
  ASSERT_TRUE(eventually([&] { return departures.count() == 2; }));
  EXPECT_EQ(departures.message_of(0), "it is done");
}

}  // namespace
}  // namespace theseus
