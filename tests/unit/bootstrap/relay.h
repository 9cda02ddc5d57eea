// A TCP relay on loopback that does to its connections what a bad network does.
#pragma once

#include <poll.h>
#include <sys/socket.h>

#include <atomic>
#include <cerrno>
#include <cstddef>
#include <list>
#include <mutex>
#include <thread>
#include <utility>
#include <vector>

#include "base/clock.h"
#include "base/result.h"
#include "bootstrap/address.h"
#include "bootstrap/socket.h"

namespace theseus::testing {

class Relay {
 public:
  explicit Relay(const Address& to, const char* ip = "127.0.0.1")
      : to_(to), listener_(Socket::listen(Address::parse(ip).value()).value()), address_(listener_.local_address()) {
    thread_ = std::thread([this] { run(); });
  }
  ~Relay() {
    stop_ = true;
    thread_.join();
  }

  const Address& address() const { return address_; }
  int connections() const { return accepted_; }
  size_t swallowed_bytes() const { return swallowed_; }

  // Resets both ends of every connection.
  void reset() {
    const std::lock_guard lock(mutex_);
    for (Link& link : links_) link.reset();
  }
  // Present and new connections deliver nothing, ever again. After mend(), new ones work.
  void black_hole() {
    const std::lock_guard lock(mutex_);
    swallows_ = true;
    for (Link& link : links_) link.swallows[0] = link.swallows[1] = true;
  }
  // The same for what the dialling end sends over the present connections.
  void black_hole_one_way() {
    const std::lock_guard lock(mutex_);
    for (Link& link : links_) link.swallows[0] = true;
  }
  // Passes on now what the listening end has sent.
  void pass_answers() {
    const std::lock_guard lock(mutex_);
    for (Link& link : links_) pass(link, 1);
  }
  void mend() {
    const std::lock_guard lock(mutex_);
    swallows_ = false;
  }
  void refuse() {
    const std::lock_guard lock(mutex_);
    shutdown(listener_.fd(), SHUT_RDWR);  // a close would not take effect while the thread polls
    listener_.close();
  }
  void listen_again() {
    const std::lock_guard lock(mutex_);
    listener_ = Socket::listen(address_).value();
  }

 private:
  struct Link {
    Socket ends[2];
    bool swallows[2] = {};
    void reset() {
      for (Socket& end : ends) end.reset();
    }
  };

  void run() {
    while (!stop_) {
      std::vector<pollfd> entries;
      {
        const std::lock_guard lock(mutex_);
        accept();
        for (Link& link : links_) {
          for (const int from : {0, 1}) pass(link, from);
          for (const Socket& end : link.ends) entries.push_back({end.fd(), POLLIN, 0});
        }
        links_.remove_if([](const Link& link) { return !link.ends[0].valid() && !link.ends[1].valid(); });
        entries.push_back({listener_.fd(), POLLIN, 0});
      }
      poll(entries.data(), entries.size(), 5);
    }
  }

  void accept() {
    if (!listener_.valid()) return;
    Result<Socket> near = listener_.accept(Deadline::after(0));
    if (!near.ok()) return;
    ++accepted_;
    Socket far = swallows_ ? Socket() : Socket::connect(to_, Deadline::after(30)).value();
    links_.push_back({{std::move(*near), std::move(far)}, {swallows_, swallows_}});
  }

  void pass(Link& link, int from) {
    if (!link.ends[from].valid()) return;
    char bytes[16384];
    const ssize_t got = recv(link.ends[from].fd(), bytes, sizeof bytes, 0);
    if (got < 0 && errno == EAGAIN) return;
    if (link.swallows[from]) {
      if (got <= 0) return link.ends[from].close();
      swallowed_ += static_cast<size_t>(got);
    } else if (got == 0) {
      for (Socket& end : link.ends) end.close();
    } else if (got < 0 || !link.ends[1 - from].send_all(bytes, static_cast<size_t>(got), Deadline::after(30)).ok()) {
      link.reset();
    }
  }

  const Address to_;
  std::mutex mutex_;  // guards the sockets and swallows_
  Socket listener_;
  const Address address_;
  std::list<Link> links_;
  bool swallows_ = false;
  std::atomic<int> accepted_{0};
  std::atomic<size_t> swallowed_{0};
  std::atomic<bool> stop_{false};
  std::thread thread_;
};

}  // namespace theseus::testing
