// Garbage, cut and oversized frames on the links for agreements, and a peer that has left.
#include "hot_swap/agreement_links.h"

#include <gtest/gtest.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstdlib>
#include <thread>

#include "base/env.h"
#include "base/wire.h"
#include "bootstrap/process_server.h"
#include "malformed.h"

namespace theseus::agreement_links_test {
namespace {

using Kind = AgreementLinks::Kind;

std::string message(uint64_t sequence, Kind kind, const std::string& bytes) {
  WireWriter out;
  out.number(static_cast<uint32_t>(sizeof sequence + bytes.size())).number(static_cast<uint32_t>(kind));
  return out.number(sequence).take() + bytes;
}

// Sends each stream to rank 0 of two on a connection of its own. Returns the delivered messages, framed again.
std::vector<std::string> delivered(const std::vector<std::string>& streams, int source = 1) {
  const Deadline deadline = Deadline::after(60);
  const std::vector<Peer> peers(2);
  Hello hello;
  hello.communicator = random_id();
  hello.purpose = Purpose::Agreement;
  hello.source = source;
  hello.destination = 0;
  std::vector<std::string> messages;
  const auto receive = [&](int from, Kind kind, const std::string& bytes) {
    EXPECT_EQ(from, 1);
    EXPECT_TRUE(kind == Kind::Agreement || kind == Kind::Member || kind == Kind::Wake);
    messages.push_back(message(messages.size(), kind, bytes));
  };
  const auto links = AgreementLinks::open(hello.communicator, 0, peers, receive).value();
  for (const std::string& bytes : streams) {
    const Socket socket =
        ProcessServer::connect_unix(ProcessServer::get().value()->unix_name(), hello, deadline).value();
    (void)socket.send_all(bytes.data(), bytes.size(), deadline).ok();  // the receiver may close first
    shutdown(socket.fd(), SHUT_WR);
    Status read;
    for (char byte = 0; read.ok();) read = socket.recv_all(&byte, 1, deadline);  // the session's own frames
    EXPECT_EQ(read.code(), Code::RemoteError);
  }
  links->close();
  return messages;
}

TEST(AgreementLinks, DeliverOnlyWhatWasSentAndInOrder) {
  const std::string valid = message(0, Kind::Member, "first") + message(1, Kind::Agreement, "second");
  for (const std::string& bytes : testing::malformed_variants(valid, 100)) {
    const std::vector<std::string> messages = delivered({bytes});
    size_t at = 0;
    for (const std::string& each : messages) {
      at = bytes.find(each, at);
      ASSERT_NE(at, std::string::npos);
    }
    ASSERT_TRUE(!bytes.starts_with(valid) || messages.size() == 2);
  }
}

TEST(AgreementLinks, TheSecondPathMakesUpForAMalformedFirst) {
  const std::vector<std::string> valid = {message(0, Kind::Member, "first"), message(1, Kind::Wake, "")};
  std::string far_ahead;
  for (uint64_t sequence = 10; sequence < 5000; ++sequence) far_ahead += message(sequence, Kind::Wake, "");
  // NOLINTNEXTLINE(bugprone-invalid-enum-default-initialization): no kind has this value, which is the point
  for (const std::string& first : {valid[0], valid[0].substr(0, 12), far_ahead, message(0, Kind{}, "unknown kind"),
                                   message(0, Kind::Member, std::string(size_t{1} << 20, 'x'))}) {
    EXPECT_EQ(delivered({first, valid[0] + valid[1]}), valid);
  }
}

TEST(AgreementLinks, DropWhatIsSentToARankThatHasClosedItsLinks) {
  std::vector<Peer> peers(2);
  for (Peer& peer : peers) peer.server = {ProcessServer::get().value()->loopback_address()};
  const CommId communicator = random_id();
  const auto ignore = [](int, Kind, const std::string&) {};
  const auto links = AgreementLinks::open(communicator, 0, peers, ignore).value();
  AgreementLinks::open(communicator, 1, peers, ignore).value()->close();
  links->send(1, Kind::Wake, "");
  for (const Deadline deadline = Deadline::after(30); !links->flushed() && !deadline.expired();) links->flush();
  EXPECT_TRUE(links->flushed());
}

// Of this process's connections to a listener; -1 if there is none.
int highest_dscp_towards(const Address& listener) {
  int highest = -1;
  for (int fd = 3; fd < 1024; ++fd) {
    sockaddr_in peer{};
    socklen_t length = sizeof peer;
    if (getpeername(fd, reinterpret_cast<sockaddr*>(&peer), &length) != 0) continue;
    if (peer.sin_family == AF_UNIX || ntohs(peer.sin_port) != listener.port()) continue;
    int value = 0;
    length = sizeof value;
    if (getsockopt(fd, IPPROTO_IP, IP_TOS, &value, &length) == 0) highest = std::max(highest, value >> 2);
  }
  return highest;
}

TEST(AgreementLinks, MessagesCarryTheCurrentPriority) {
  const Address listener = ProcessServer::get().value()->loopback_address();
  std::vector<Peer> peers(2);
  for (Peer& peer : peers) peer.server = {listener};
  const CommId communicator = random_id();
  std::atomic<int> received{0};
  std::atomic<uint8_t> priority{Mark::kNoPriority};
  const auto count = [&](int, Kind, const std::string&) { ++received; };
  const auto sender = AgreementLinks::open(communicator, 0, peers, count).value();
  const auto receiver = AgreementLinks::open(communicator, 1, peers, count).value();
  sender->mark_with([&] { return Mark{.priority = priority}; });
  for (const Mark mark : {Mark{}, Mark{.priority = 40}, Mark{.priority = 16}, Mark{}}) {
    priority = mark.priority;
    const int before = received;
    sender->send(1, Kind::Agreement, "");
    for (const Deadline deadline = Deadline::after(30); received == before && !deadline.expired();)
      std::this_thread::yield();
    EXPECT_EQ(highest_dscp_towards(listener), mark.dscp());
  }
}

TEST(AgreementLinks, NameAPeerToWhichNoPathWorks) {
  setenv("THESEUS_HEARTBEAT_TIMEOUT", "0.1", 1);
  reload_settings();
  const Socket silent = Socket::listen(Address::loopback(AF_INET, 0)).value();
  std::vector<Peer> peers(2);
  for (Peer& peer : peers) peer.server = {silent.local_address()};
  const auto links = AgreementLinks::open(random_id(), 0, peers, [](int, Kind, const std::string&) {}).value();
  EXPECT_TRUE(links->check_paths(1).ok());
  links->send(1, Kind::Agreement, "");
  for (const Deadline deadline = Deadline::after(30); links->check_paths(1).ok() && !deadline.expired();)
    std::this_thread::sleep_for(std::chrono::milliseconds(10));
  const std::string message = links->check_paths(1).message();
  for (const char* part : {"rank 0 has had no path to rank 1", "THESEUS_HEARTBEAT_TIMEOUT", "tried 127.0.0.1"})
    EXPECT_NE(message.find(part), std::string::npos) << message;
  EXPECT_TRUE(links->check_paths(0.05).ok()) << "an outage counts only while a call waits";
  unsetenv("THESEUS_HEARTBEAT_TIMEOUT");
  reload_settings();
}

TEST(AgreementLinks, RefuseARankOutsideTheCommunicator) {
  for (const int source : {-1, 2, INT32_MAX}) EXPECT_TRUE(delivered({message(0, Kind::Wake, "")}, source).empty());
}

}  // namespace
}  // namespace theseus::agreement_links_test
