// The process's listeners: an abstract Unix socket, and a TCP socket on each address that it advertises (never on all
// addresses). The watch thread serves them.
//
// A connection begins with a fixed-size hello, and goes to the handler registered for the hello's (communicator,
// purpose, destination rank). One that sends no valid hello in time is dropped and delays no other. Connections that
// come before their handler wait for it, bounded in number and time.
#pragma once

#include <cstdint>
#include <functional>
#include <list>
#include <map>
#include <memory>
#include <string>
#include <tuple>
#include <vector>

#include "base/ids.h"
#include "base/os/fork.h"
#include "base/result.h"
#include "bootstrap/address.h"
#include "bootstrap/event_loop.h"
#include "bootstrap/socket.h"

namespace theseus {

enum class Purpose : uint32_t {
  ControlPlane = 1,
  Data = 2,
  Descriptor = 3,
  Rendezvous = 4,
  Buffer = 5,
  Agreement = 6,
  DeviceMemory = 7,
  Monitor = 8,
  Loans = 9,
  Verbs = 10,
  NetPlugin = 11,
  Resume = 12  // a further connection of a FrameSession
};

// First bytes on every connection between processes. Little-endian, as all of our wire formats.
struct Hello {
  static constexpr uint32_t kMagic = 0x53454854;  // "THES"
  static constexpr uint32_t kVersion = 6;

  uint32_t magic = kMagic;
  uint32_t version = kVersion;
  CommId communicator;
  Purpose purpose = Purpose::Data;
  int32_t source = -1;       // rank that connects
  int32_t destination = -1;  // rank that is wanted (several ranks may live in one process)
  int32_t rail = 0;
  int32_t channel = 0;
  uint32_t reserved = 0;
  uint64_t tag = 0;  // the purpose's own
};
static_assert(sizeof(Hello) == 56);

class ProcessServer {
 public:
  // Called on the watch thread; must not block. The socket is non-blocking, right after the hello.
  using Handler = std::function<void(const Hello&, Socket)>;

  // Starts the Unix listener and the watch thread at first use; children of fork() are inert from then on.
  // InvalidUsage in a forked child; SystemError else.
  static Result<ProcessServer*> get();
  // The same server, for a caller that keeps nothing of it across fork(): a child then starts a server of its own.
  static Result<ProcessServer*> get_forkable();

  EventLoop& loop() { return *loop_; }

  // Connections for (communicator, purpose, destination) go to `handler`, those parked first. Replaces an older one.
  void register_handler(const CommId& communicator, Purpose purpose, int destination, Handler handler);
  // Until a handler is registered or unregistered, its connections wait without a limit: they may hold data that their
  // sender counts as delivered.
  void expect_handler(const CommId& communicator, Purpose purpose, int destination);
  // Also drops what is parked. Off the watch thread, a call of the handler may still be under way.
  void unregister_handler(const CommId& communicator, Purpose purpose, int destination);
  // Where no such handler is registered: takes all of `purpose` instead of parking.
  void register_fallback(Purpose purpose, Handler handler);

  // Returns once the connections that have reached this host are with their handlers.
  void flush_arrivals();

  // `callback` is called on the watch thread when no connection could be accepted for some seconds, as a rule for lack
  // of descriptors. Replaces an older one.
  void on_accept_failure(std::function<void(const Status&)> callback);

  // Listens on control_addresses(), and returns them with their ports: where peers reach this process.
  Result<std::vector<Address>> addresses(const std::string& gloo_names = "");
  // Further addresses for ids. They must lead to the job's other hosts, because a refusal ends a join.
  static void add_rail_address(const Address& address);
  static std::vector<Address> rail_addresses();
  // Where processes of this network namespace reach this one, whatever becomes of its other addresses; may be invalid.
  Address loopback_address();
  // Name of the abstract Unix listener, for processes of this host and user.
  const std::string& unix_name() const { return unix_name_; }

  // Listens at `address` for the life of the process, and returns it with its port; the system picks one for port 0.
  // Idempotent per address.
  Result<Address> listen_at(const Address& address);
  // Those of its listeners that a process at `peer` may reach, as far as addresses tell.
  std::vector<Address> listeners_for(const Address& peer);

  // Sets control_dscp, for later connections and for the answers of all listeners. On the watch thread.
  void mark_control_traffic(uint8_t dscp);

  // Connects and sends the hello.
  static Result<Socket> connect(const std::vector<Address>& to, const Hello& hello, const Deadline& deadline,
                                const Address& source = {});
  static Result<Socket> connect_unix(const std::string& name, const Hello& hello, const Deadline& deadline);

 private:
  using Key = std::tuple<uint64_t, uint64_t, uint32_t, int32_t>;
  struct PendingHello {
    Socket socket;
    char bytes[sizeof(Hello)];
    size_t received = 0;
    uint64_t deadline_ns = 0;
  };
  struct Parked {
    Hello hello;
    Socket socket;
    uint64_t deadline_ns;
  };

  ProcessServer() = default;
  static Result<ProcessServer*> create();
  static Key key_of(const CommId& communicator, Purpose purpose, int destination);
  void serve(std::shared_ptr<Socket> listener, bool is_unix);
  void accept_all(const std::shared_ptr<Socket>& listener, bool is_unix);
  void pause(const std::shared_ptr<Socket>& listener, bool is_unix);
  void await_hello(Socket socket);
  void read_hello(const std::shared_ptr<PendingHello>& pending);
  void drop(const std::shared_ptr<PendingHello>& pending, const char* why);
  void settle_oldest_hello(const char* why);
  void route(const Hello& hello, Socket socket);
  void expire();

  EventLoop* loop_ = nullptr;
  uint32_t generation_ = fork_generation();
  std::string unix_name_;
  // The watch thread alone touches what follows.
  std::map<Key, std::shared_ptr<Handler>> handlers_;
  std::map<uint32_t, std::shared_ptr<Handler>> fallbacks_;
  std::list<std::shared_ptr<PendingHello>> pending_hellos_;  // oldest first
  std::multimap<Key, Parked> parked_;
  std::map<Key, std::vector<Parked>> expected_;
  std::function<void(const Status&)> on_accept_failure_;
  uint64_t report_accept_failure_ns_ = 0;     // 0: the last accept succeeded
  std::map<std::string, Address> listening_;  // by the address asked for
  std::vector<int> tcp_listeners_;            // their descriptors
};

}  // namespace theseus
