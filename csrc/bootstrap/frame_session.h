// Frames between two processes, over a session that outlives its sockets.
//
// Both ends number their frames and keep them until the peer's heartbeats acknowledge them. When the connection is
// reset or falls silent, the end that opened the session dials all addresses of the other. Both move to the first
// connection that is answered and resend what they have kept, so every frame is delivered once and in order.
//
// Only a clean end of the stream or a refusal at the peer's listener shows that the peer is gone. A reset does not, so
// the accepting end also connects to its peer's listener after one, only to see whether that is refused.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <list>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/clock.h"
#include "base/frame.h"
#include "bootstrap/address.h"
#include "bootstrap/event_loop.h"
#include "bootstrap/frames.h"
#include "bootstrap/process_server.h"
#include "bootstrap/socket.h"

namespace theseus {

// Signs of life go out this often: 1 Hz, or faster where the limit is short.
double heartbeat_period(double timeout);
// The silence that proves an outage of `timeout` seconds: the last heartbeat may have come a period before the outage,
// and reconnecting may take a period after it.
double silence_limit(double timeout);

// Counts the time in which the watch thread could have received heartbeats. A pause of the whole process or machine
// makes one late tick, which counts as at most two.
class SilenceClock {
 public:
  explicit SilenceClock(double period) : period_(period) {}
  // Seconds since the last call, at most two periods.
  double tick();

 private:
  double period_;
  uint64_t last_ns_ = now_ns();
};

// Every function, and every callback, runs on the watch thread. A session lives until it is closed or has ended.
class FrameSession : public std::enable_shared_from_this<FrameSession> {
 public:
  enum class End {
    Closed,   // the peer closed the session, or its process ended
    Refused,  // the peer's listener is gone, or no longer knows the session
    Broken,   // the peer broke the protocol, and may still be running
  };
  struct Options {
    // The peer's listeners. Without any, a reset cannot be told from the peer's end, and counts as that, unless
    // `sets_up`.
    std::vector<Address> addresses;
    std::vector<Address> sources;  // to send from, by address; the kernel chooses where there is none
    size_t max_frame_bytes = 0;
    size_t max_kept_bytes = 0;  // the session breaks if the peer leaves more unacknowledged
    double timeout = 0;         // THESEUS_HEARTBEAT_TIMEOUT
    // The session is the first contact with its peer, and no probe of whether that lives. Until it is answered, a
    // refused connection is tried again, and the first address has a lead over the others.
    bool sets_up = false;
    // Set at both ends or at neither, for sessions of which a process has thousands. An end then *rests* while all its
    // frames are acknowledged and this is false: it only answers heartbeats, and silence does not count.
    std::function<bool()> awaits_peer;
    std::function<void(const Frame&)> on_frame;
    // If it is set, the session calls heartbeat() itself, and then this.
    std::function<void()> on_heartbeat;
    std::function<void()> on_connect;  // may be null; the kernel has all that was sent so far
    // No callback follows, nor one after close().
    std::function<void(End, const std::string& why)> on_end;
  };

  // `socket` has sent `hello`; if it is invalid, the session connects by itself. The hello's tag is the session's.
  static std::shared_ptr<FrameSession> dial(ProcessServer& server, const Hello& hello, Socket socket, Options options);
  // For the handler of the hello's purpose. Until the peer has had an answer, its further connections reach that
  // handler too, which passes them to offer(), or to refuse() if it wants no session.
  static std::shared_ptr<FrameSession> accept(ProcessServer& server, const Hello& hello, Socket socket,
                                              Options options);
  void offer(const Hello& hello, Socket socket);
  // Passes a further connection to the session that it names, or refuses it.
  static void route(const Hello& hello, Socket socket);
  static void refuse(const Socket& socket);
  // Replaces a handler whose owner ends. Without one, connections would be parked unanswered, and their sessions would
  // dial again and again. From any thread.
  static void refuse_all(ProcessServer& server, const CommId& communicator, Purpose purpose, int destination);
  // From now on a reset ends nothing, even if no listener of the peer is known.
  void expect_resumes() { expects_resumes_ = true; }
  // While set, a peer on another host counts as gone only after both a clean end and a refusal. A proxy can cause the
  // first, and a firewall the second.
  void set_persistent(bool persistent) { is_persistent_ = persistent; }
  // For the packets of this end, on this connection and on later ones. They get at least control_dscp, except while
  // the session carries bulk data, which must not overtake that of other jobs.
  void set_dscp(uint8_t dscp);
  void note_bulk_data();
  // Further listeners of the peer.
  void add_addresses(const std::vector<Address>& addresses);

  // Type 0 and the highest 256 types are the session's own.
  void send(uint32_t type, std::string payload);
  // Sessions that send the same frame keep one copy of it.
  void send(std::shared_ptr<const Frame> frame);
  // Call it at least every heartbeat_period(). The frame, if any, is not resent: the next one outdates it.
  void heartbeat(uint32_t type = 0, std::string_view payload = {});
  // Whether the peer has been silent beyond silence_limit(). The session keeps trying until it is closed.
  bool overdue() const;
  // What follows the peer's name in that case: the setting, and what became of each address.
  std::string silence_text(std::optional<int> own_rank = {}) const;
  // Its last part: "; tried ADDRESS (outcome), ...", or nothing.
  std::string attempts_text() const;
  double silent_seconds() const { return silent_; }
  // Whether heartbeats are missing, so that other connections are being tried.
  bool is_silent() const { return silent_ > 2 * period_; }
  // Of the latest such try at the peer's best address; 0: there is none, or it has met no error.
  int connect_error() const { return connect_error_; }
  // Whether a persistent session has had one of the two signs that its peer is gone.
  bool peer_may_be_gone() const;
  // Whether the peer's host has ever accepted a connection, as it does for a paused process too.
  bool was_reached() const { return reached_; }
  // Returns at once. The session goes on, for a bounded time, until the peer has all that was sent.
  void close(double at_least_seconds = 0);
  // Ends it now, for a peer that has not proved who it is. What the kernel has taken is still sent.
  void drop();
  bool is_connected() const { return connection_ != nullptr; }
  // The address of the latest connection's other end.
  const Address& peer() const { return proven_; }
  bool is_open() const { return state_ == State::Open; }

 private:
  enum class State { Open, Closing, Ended };
  // A connection that is not the session's yet.
  struct Attempt {
    size_t target = 0;  // in targets_; kOffered if the peer made it
    uint64_t begun_ns = now_ns();
    Socket connecting;
    std::shared_ptr<FrameConnection> connection;  // once connected
  };
  struct Target {
    Address address;
    std::string outcome;  // of its latest attempts; empty: none was made
    bool failed = false;
    bool refused = false;
    bool untried = false;  // for a local error, which says nothing about the peer
  };
  using AttemptRef = std::list<Attempt>::iterator;
  static constexpr size_t kOffered = SIZE_MAX;

  FrameSession(ProcessServer& server, const Hello& hello, bool dials, Options options);
  void start_heartbeats();
  bool may_rest() const { return options_.awaits_peer != nullptr; }
  bool rests() const;

  std::shared_ptr<FrameConnection> watch(Socket socket);
  AttemptRef attempt_of(const FrameConnection* connection);
  void on_frame(const FrameConnection* from, const Frame& frame);
  void on_close(const FrameConnection* from, const std::string& why);
  // False: the frame is malformed.
  bool dispatch(const Frame& frame);
  bool on_heartbeat(const Frame& frame);
  void apply_dscp();
  void deliver(const Frame& frame) const;
  void heard();
  void acknowledge(uint32_t type, std::string_view payload, bool asks = false);
  void adopt(AttemptRef attempt);

  void search();
  void search_round(double next_seconds);
  void stop_search();
  void connect(size_t target);
  void connected(AttemptRef attempt, int error);
  void failed(AttemptRef attempt, const std::string& why, bool refused);
  void discard(AttemptRef attempt);
  bool is_proven(const Target& target) const { return target.address.same_ip(proven_); }
  bool has_proven_target() const;
  void end(End how, const std::string& why);

  EventLoop& loop_;
  const Hello hello_;
  const bool dials_;
  const Options options_;
  const double period_;
  State state_ = State::Open;
  std::shared_ptr<FrameConnection> connection_;  // null: lost
  EventLoop::TimerId closing_timer_ = 0;

  std::deque<std::shared_ptr<const Frame>> kept_;
  size_t kept_bytes_ = 0;
  uint64_t acknowledged_ = 0;  // the number of the first kept frame
  uint64_t received_ = 0;      // frames delivered
  uint64_t arriving_ = 0;      // the number of the next frame on connection_
  size_t bytes_to_acknowledge_ = 0;

  SilenceClock clock_;
  double silent_ = 0;  // seconds
  bool ever_heard_ = false;
  bool reached_ = false;
  bool is_persistent_ = false;
  uint8_t dscp_ = 0;
  std::optional<uint8_t> dscp_of_socket_;
  bool has_bulk_data_ = false;  // that is not yet acknowledged
  bool was_closed_ = false;     // the lost connection, cleanly
  bool expects_resumes_ = options_.sets_up;
  const uint64_t begun_ns_ = now_ns();

  std::vector<Target> targets_;
  Address proven_;  // the peer's end of the latest connection
  std::list<Attempt> attempts_;
  int connect_error_ = 0;
  EventLoop::TimerId search_timer_ = 0;  // 0: no search is under way
};

}  // namespace theseus
