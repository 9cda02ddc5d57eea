// The serving side of the rendezvous (bootstrap/rendezvous/rendezvous.h): a state machine on the watch thread.
#pragma once

#include <deque>
#include <list>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <unordered_map>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "bootstrap/event_loop.h"
#include "bootstrap/frame_session.h"
#include "bootstrap/process_server.h"
#include "bootstrap/rendezvous/rendezvous_wire.h"

namespace theseus {

// Explains that two job_name()s met at one NCCL_COMM_ID.
std::string other_job_note(const std::string& other, const std::string& own);

class RendezvousService {
 public:
  // The service of this process, started at first use.
  static Result<RendezvousService*> get();

  ProcessServer& server() { return *server_; }

  // A communicator of this process has this secret. Each `key` below is a join_key().
  void know_secret(const std::string& secret);
  // From now on ranks may join under `key`, once.
  void expect(const Id128& key);
  // Ranks of the real NCCL that come with this id fail its start, unless it has a secret, which they cannot prove.
  void notice_nccl(const IdContent& id, const std::string& secret);
  // Whether the start under `key` has failed here, and some of its `ranks` have not been notified yet.
  bool has_ranks_to_tell(const Id128& key, int ranks);
  // How many ranks wait under `key`.
  size_t joined(const Id128& key);

 private:
  struct Joiner {
    std::shared_ptr<FrameSession> connection;
    JoinRequest request;
  };
  enum class State { Waiting, Done, Failed };
  struct Session {
    State state = State::Waiting;
    bool derived = false;
    Status failure;
    std::set<int> told;  // ranks that have received `failure`
    std::map<int, Joiner> joiners;
    std::map<int, std::string> vacated;  // by rank: how its last process has left
    std::map<int, std::string> on_nccl;  // by rank: the address of each that runs without this library
    std::string replaced;                // the last seat that was taken from a running process, for messages
    EventLoop::TimerId restart_timer = 0;
    EventLoop::TimerId timer = 0;
    uint64_t deadline_ns = UINT64_MAX;
  };
  using SessionPointer = std::shared_ptr<Session>;
  // What a waiting rank knows of this process's listeners.
  struct Told {
    Id128 random;  // of its request
    std::optional<std::string> listeners;
  };
  struct ServedId {
    uint64_t nccl_magic;
    Id128 key;
    IdKind kind;
    bool has_secret;
  };
  struct Refusal {
    Id128 key;
    std::string reason;
  };

  explicit RendezvousService(ProcessServer* server) : server_(server) {}
  void accept(const Hello& hello, Socket socket);
  void refuse_nccl(const Hello& bytes, const Address& source);
  void note_refusal(const Id128& key, const std::string& reason);
  void tell_listeners(const Id128& key, FrameSession& connection, Told& told);
  std::optional<JoinRequest> admit(const Id128& nonce, Id128& key, const Id128& challenge,
                                   const std::shared_ptr<FrameSession>& connection, const Frame& frame);
  void join(const Id128& key, const std::shared_ptr<FrameSession>& connection, JoinRequest request);
  SessionPointer find_session(const Id128& key, const JoinRequest& request);
  static Status check_join(const Session& session, const JoinRequest& request);
  void await_restarts(const Id128& key, const SessionPointer& session, size_t ranks);
  void limit_time(const Id128& key, const SessionPointer& session, double timeout, double allowed);
  Status timeout_of(const Id128& key, const Session& session, double allowed) const;
  void complete(const Id128& key, const SessionPointer& session);
  void fail(const Id128& key, const SessionPointer& session, const Status& failure);
  void fail_and_remember(const Id128& key, const SessionPointer& session, const Status& failure, double seconds);
  void fail_waiting_sessions(const Status& cause);
  void forget(const Id128& key, const SessionPointer& session);
  void left(const Id128& key, const FrameSession* connection, const std::string& how);
  void end(const Id128& key, const SessionPointer& session, State state);

  ProcessServer* server_;
  // The watch thread alone touches what follows.
  std::unordered_map<Id128, SessionPointer> sessions_;
  std::list<Id128> expected_;  // registered ids, oldest first: the memory of used ids is bounded
  size_t derived_sessions_ = 0;
  std::deque<std::string> secrets_;  // the last one used comes first
  std::deque<ServedId> served_;      // the newest first
  size_t told_of_nccl_ = 0;
  // The newest few of each, to explain a timeout.
  std::deque<Refusal> refusals_;
  std::deque<std::string> jobs_;  // that joined by NCCL_COMM_ID
};

}  // namespace theseus
