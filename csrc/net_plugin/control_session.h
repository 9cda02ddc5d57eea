// The FrameSession that all connections from one process to another share, so that a connection costs no more
// descriptors than NCCL's. Each frame begins with the number of its connection. All of this runs on the watch thread.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "bootstrap/frame_session.h"
#include "net_plugin/process.h"

namespace theseus::nccl_net {

class ControlSession : public std::enable_shared_from_this<ControlSession> {
 public:
  // One connection's end. Its frames have types from kFirstType on.
  class User {
   public:
    virtual ~User() = default;
    virtual void take(const Frame& frame) = 0;
    virtual void on_heartbeat() = 0;
    virtual bool awaits_peer() const = 0;
    // `is_lost`: the whole session has ended, and not this connection alone.
    virtual void on_end(const std::string& why, bool is_lost) = 0;
  };
  static constexpr uint32_t kFirstType = 3;

  // `on_connection` must add() a user with that number.
  using OnConnection = std::function<void(const std::shared_ptr<ControlSession>& session, uint64_t number)>;
  static void listen(const Process& process, const Id128& listener, OnConnection on_connection);
  static void stop_listening(const Process& process, const Id128& listener);

  // The open session to these addresses, or null.
  static std::shared_ptr<ControlSession> find(const Process& process, const std::vector<Address>& addresses);
  static std::shared_ptr<ControlSession> dial(const Process& process, const std::vector<Address>& addresses,
                                              const Id128& listener);

  // The session owns a user until remove() or on_end().
  void add(uint64_t number, std::shared_ptr<User> user) { users_[number] = std::move(user); }
  // Asks the listener for the other end of a user that was added.
  void connect(uint64_t number, const Id128& listener);
  // The other end gets on_end(). The session closes with its last user.
  void remove(uint64_t number);
  void send(uint64_t number, uint32_t type, std::string_view payload);
  FrameSession& frames() { return *frames_; }

 private:
  FrameSession::Options options();
  void take(const Frame& frame);
  void on_heartbeat();
  void close_if_unused();
  void end(const std::string& why);

  std::shared_ptr<FrameSession> frames_;
  std::map<uint64_t, std::shared_ptr<User>> users_;
  std::string destination_;  // of one that has dialled
};

}  // namespace theseus::nccl_net
