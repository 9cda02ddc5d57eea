// A clock, TCP and epoll in memory, in the place of the system's. The linker redirects the library's system calls
// here (system_calls.cc), so that its event loop, sockets and sessions run unchanged, on the test's own thread.
//
// All ranks share the process, so addresses tell them apart: each rank has its own paths to rank 0, and the ends of
// a path are 10.RAIL.RANK.1 at rank 0 and 10.RAIL.RANK.2 at the rank.
#pragma once

#include <netinet/in.h>
#include <sys/epoll.h>
#include <sys/types.h>

#include <cstdint>
#include <deque>
#include <exception>
#include <functional>
#include <map>
#include <memory>
#include <set>
#include <string>
#include <utility>
#include <vector>

namespace theseus::simulated {

struct Ip {
  int rail = 0;
  int rank = 0;  // whose path it is; 0: inside rank 0's process
  bool at_hub = true;

  int host() const { return at_hub ? 0 : rank; }
  Ip other_end() const { return {rail, rank, !at_hub}; }
  auto operator<=>(const Ip&) const = default;
  sockaddr_in to_sockaddr() const;
  static Ip of(const sockaddr_in& address);
};

struct Tcp {
  enum class State { New, Listening, Connecting, Connected, Ended };
  State state = State::New;
  Ip ip;
  std::weak_ptr<Tcp> peer;
  std::deque<std::shared_ptr<Tcp>> to_accept;
  std::string unacknowledged;
  size_t delivered = 0;  // of those
  std::string unread;
  int error = 0;  // reported once
  bool got_end = false;
  bool closed = false;  // it has no descriptor, and only delivers the rest
  bool is_shut_down = false;
  bool resets_on_close = false;
  bool forgotten = false;  // by a firewall, which drops its packets from then on
  bool is_scheduled = false;
  int losses = 0;  // in a row; each doubles the pause
  uint64_t heard_at = 0;
};

// Hardware with events of its own, most of which do not concern the event loop.
class Hardware {
 public:
  virtual ~Hardware() = default;
  // The time of its next event; UINT64_MAX: it has none.
  virtual uint64_t due() const = 0;
  virtual void run_next() = 0;
};

class Kernel {
 public:
  static constexpr int kFirstDescriptor = 1 << 14;  // above the real ones
  static Kernel& get();

  // --- For tests.
  uint64_t now() const { return now_; }
  void after(double seconds, std::function<void()> event);
  // Runs the event loop until `seconds` have passed, or `done` holds. Returns `done`.
  bool run(double seconds, const std::function<bool()>& done = [] { return false; });
  // The same up to a time. It is much cheaper while only the hardware has events, and does not ask `done` then.
  void sleep_until(uint64_t time, const std::function<bool()>& done);
  // For a caller that may hold a lock: only the hardware runs.
  void spin_until(uint64_t time);
  // Mends all faults, lets every timer expire, and brings the timers that never end into one phase.
  void start_anew(double longest_timeout = 70);
  std::vector<std::shared_ptr<Tcp>> connections(int rank) const;
  static void reset(Tcp& end);
  // The process ends. Its kernel ends its connections, and refuses new ones.
  void kill(int host);
  bool is_watched(int fd) const { return watches_.contains(fd); }
  size_t open_sockets() const { return sockets_.size(); }

  Hardware* hardware = nullptr;
  std::set<Ip> mute;     // packets from these are lost
  bool refuses = false;  // all new connections, as a firewall may
  size_t most_sockets = SIZE_MAX;
  double latency = 1e-4;
  size_t flight_bytes = 1 << 16;  // that a connection moves in that time
  uint64_t digest = 0;            // of every read and its time
  // Other threads' blocking calls. When one call blocks, the next begins.
  std::deque<std::function<void()>> callers;

  // --- For system calls, with their conventions.
  static bool owns(int fd) { return fd >= kFirstDescriptor; }
  Tcp& at(int fd) { return *sockets_.at(fd); }
  int open(std::shared_ptr<Tcp> socket = std::make_shared<Tcp>());
  void open_pair(int* ends);
  void listen(int fd);
  int connect(int fd, Ip to);
  int accept(int fd);
  ssize_t send(int fd, const char* data, size_t bytes);
  ssize_t recv(int fd, char* data, size_t bytes);
  void shut_down(int fd);
  void close(int fd);
  static uint32_t events_of(const Tcp& end, uint32_t wanted);
  // Null: it is no longer watched.
  void watch(int fd, const epoll_event* event);
  int epoll_wait(epoll_event* events, int most, int milliseconds);
  void block(double seconds, const std::function<bool()>& done);

  std::function<void()> watch_thread;
  int wake_descriptor = -1;
  bool is_woken = false;

 private:
  struct Yield : std::exception {};  // unwinds the event loop, which keeps nothing on its stack between turns
  struct Watch {
    epoll_event event;
    const std::shared_ptr<Tcp>* socket;  // in `sockets_`
  };

  bool run_until(uint64_t time, const std::function<bool()>& done);
  void advance(uint64_t limit);
  uint64_t next_event() const { return events_.empty() ? UINT64_MAX : events_.begin()->first; }
  bool passes(const Tcp& from, Ip ip) const;
  void schedule(const std::shared_ptr<Tcp>& end, double seconds);
  void handshake(const std::shared_ptr<Tcp>& end);
  void transmit(const std::shared_ptr<Tcp>& end);
  int ready(epoll_event* events, int most);

  uint64_t now_ = 1'000'000'000;
  uint64_t began_ = 0;
  uint64_t until_ = 0;
  uint64_t timeout_ = 0;  // of the event loop's last wait
  const std::function<bool()>* done_ = nullptr;
  std::multimap<uint64_t, std::function<void()>> events_;
  std::map<int, std::shared_ptr<Tcp>> sockets_;
  std::map<Ip, std::shared_ptr<Tcp>> listeners_;
  std::map<int, Watch> watches_;
  std::set<int> dead_;
};

}  // namespace theseus::simulated
