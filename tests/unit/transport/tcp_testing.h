// Two or more ranks of one communicator inside this process, connected by TCP over addresses of the loopback network.
#pragma once

#include <dirent.h>
#include <gtest/gtest.h>
#include <linux/filter.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/ids.h"
#include "bootstrap/process_server.h"
#include "transport/multirail/multirail.h"
#include "transport/tcp/backend.h"

namespace theseus::testing {

inline Nic loopback_nic(int rail) { return {"lo", {Address::parse("127.0.0." + std::to_string(rail + 1)).value()}}; }

class TcpWorld {
 public:
  TcpWorld(int ranks, int rails, size_t slot_bytes, int slots,
           const std::function<void(MultiRailOptions&)>& adjust = {})
      : communicator(random_id()) {
    for (int rail = 0; rail < rails; ++rail) nics.push_back(loopback_nic(rail));
    std::vector<std::unique_ptr<NetBackend>> backends;
    for (int rank = 0; rank < ranks; ++rank) {
      backends.push_back(TcpBackend::open(communicator, rank, ranks, nics).value());
      const std::string host = "host" + std::to_string(rank);
      peers.push_back({host, host, {}});
      for (int rail = 0; rail < rails; ++rail) peers.back().rails.push_back(backends.back()->listen(rail).value());
    }
    MultiRailOptions options = MultiRailOptions::of_this_process(slot_bytes, slots).value();
    if (adjust) adjust(options);
    for (int rank = 0; rank < ranks; ++rank) {
      links.push_back(std::make_unique<MultiRail>(std::move(backends[rank]), rank, peers, options));
    }
  }

  // Pretends to be `source` on a data connection to `destination`, to send what no correct peer would.
  Socket impersonate(int source, int destination, int rail = 0, int channel = 0) const {
    Hello hello;
    hello.communicator = communicator;
    hello.purpose = Purpose::Data;
    hello.source = source;
    hello.destination = destination;
    hello.rail = rail;
    hello.channel = channel;
    Result<Socket> socket =
        ProcessServer::connect({Address::decode(peers[destination].rails[rail]).value()}, hello, Deadline::after(10));
    EXPECT_TRUE(socket.ok());
    return std::move(*socket);
  }

  // Breaks every connection that leaves over the rail's address, as a NIC that goes down for long does.
  // Only their sending ends are reset: that would discard acknowledged bytes at a receiver, which no network does.
  int break_connections(int rail) const {
    return for_each_end(rail, true, [](int fd) {
      sockaddr reset{};
      reset.sa_family = AF_UNSPEC;
      return syscall(SYS_connect, fd, &reset, sizeof reset) == 0;
    });
  }
  // As a firewall that forgets them: one end of each of the rail's present connections drops every packet.
  int forget_connections(int rail, bool sending = false) const {
    return for_each_end(rail, sending, [](int fd) {
      sock_filter drop = BPF_STMT(BPF_RET | BPF_K, 0);
      const sock_fprog program{1, &drop};
      return syscall(SYS_setsockopt, fd, SOL_SOCKET, SO_ATTACH_FILTER, &program, sizeof program) == 0;
    });
  }
  // Returns for how many `change` succeeded. By syscall(): ThreadSanitizer takes a foreign thread's use of a descriptor
  // for a race.
  int for_each_end(int rail, bool sending, const std::function<bool(int fd)>& change) const {
    const Address listener = Address::decode(peers[0].rails[rail]).value();
    int changed = 0;
    DIR* directory = opendir("/proc/self/fd");
    while (const dirent* entry = readdir(directory)) {
      const int fd = atoi(entry->d_name);
      sockaddr_in own{}, peer{};
      socklen_t own_length = sizeof own, peer_length = sizeof peer;
      if (fd <= 2 || syscall(SYS_getsockname, fd, &own, &own_length) != 0 || own.sin_family != AF_INET ||
          syscall(SYS_getpeername, fd, &peer, &peer_length) != 0 ||
          ntohl(own.sin_addr.s_addr) != INADDR_LOOPBACK + static_cast<uint32_t>(rail) ||
          ntohs((sending ? peer : own).sin_port) != listener.port()) {
        continue;
      }
      if (change(fd)) ++changed;
    }
    closedir(directory);
    return changed;
  }

  CommId communicator;
  std::vector<Nic> nics;
  std::vector<RemotePeer> peers;
  std::vector<std::unique_ptr<MultiRail>> links;
};

// Waits until there is a message or the links fail.
inline Result<const Message*> await_message(MultiRail& links, RecvPort& port, double seconds = 30) {
  const Deadline deadline = Deadline::after(seconds);
  for (;;) {
    if (const Message* message = port.peek(); message != nullptr) return message;
    THESEUS_TRY(links.progress());
    if (deadline.expired()) return deadline.status("waiting for a message");
    links.wait(1'000'000);
  }
}

inline Status await_failure(MultiRail& links, RecvPort& port) {
  Result<const Message*> message = await_message(links, port);
  return message.ok() ? Status() : message.status();
}

inline SignatureTag tag_of(uint64_t count, uint32_t request) {
  SignatureTag tag;
  tag.signature.count = count;
  tag.signature.request = request;
  tag.base = base_hash(tag.signature);
  tag.hash = request_hash(tag.base, request);
  return tag;
}

}  // namespace theseus::testing
