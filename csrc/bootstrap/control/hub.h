// The hub of a control plane (bootstrap/control/control_plane.h): lives in rank 0's process, on the watch thread alone,
// until every rank has left.
#pragma once

#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "bootstrap/control/control_plane.h"
#include "bootstrap/control/outage_notice.h"
#include "bootstrap/frame_session.h"
#include "bootstrap/process_server.h"

namespace theseus {

enum ControlPlaneFrame : uint32_t {
  kControlIntroduce = 1,  // leaf: {label}
  kControlWelcome,        // hub: {label of rank 0}
  kControlHeartbeat,      // leaf: {request, signature, description}; hub: {rank, request, signature} of the slowest
  kControlGather,         // leaf: {sequence, blob}
  kControlTable,          // hub: {sequence, blobs...}
  kControlGatherFailed,   // hub: {sequence, code, message}
  kControlFail,           // leaf, and hub to all others: {revocation, code, message}
  kControlGoodbye,        // leaf: {departure}; hub: {rank, departure}
  kControlCalls,          // leaf, and hub to all others: a rank's calls, see ControlPlane::show_calls
  kControlExiting,        // leaf, and hub for rank 0: {departure} that holds once the session ends
  kControlWithdraw,       // leaf: {sequence} of a gather that is to fail unless it is complete
  kControlMessage,        // leaf: {destination, text}; hub: {source, text}
};

std::string encode_failure(const Status& failure, bool revocation = false);
// {code, message}. Check the reader for malformed input.
Status read_failure(WireReader& in);

// "host h, pid p".
std::string process_label();

class ControlHub : public std::enable_shared_from_this<ControlHub> {
 public:
  ControlHub(ProcessServer* server, const CommId& communicator, int ranks, std::optional<Patience> patience,
             std::vector<std::vector<Address>> listeners);
  // Registers with the process server, which keeps it until the end.
  void open();
  // Takes a rank's connection, on the watch thread.
  void accept(const Hello& hello, Socket socket);
  // Takes a rank's message, on the watch thread. Rank 0 calls it directly: its process may end at any moment, and what
  // lay in its socket to the hub would never be passed on.
  void on_frame(int rank, const Frame& frame);
  // As in ControlPlane, on the watch thread.
  void fail_open(bool fails_open);

 private:
  enum class State { Absent, Present, Gone };
  struct Member {
    State state = State::Absent;
    std::shared_ptr<FrameSession> session;
    std::string label;
    std::optional<Departure> departure;  // Gone: how; else what it announced for its exit
    Progress progress;
    std::string waits_in;  // what it has waited in for long; empty: it does not
  };
  struct Gather {
    std::vector<std::optional<std::string>> blobs;
    int count = 0;
  };

  // False: the frame is malformed.
  bool dispatch(int rank, const Frame& frame);
  bool forward_message(int source, WireReader& reader);
  void compare_waiting(int rank);
  void introduce(int rank, const std::string& label);
  void contribute(int rank, uint64_t sequence, std::string blob);
  void fail_gather(uint64_t sequence, const Status& failure);
  void withdraw(uint64_t sequence);
  void review_gathers();
  void session_ended(int rank, FrameSession::End how, const std::string& why);
  void depart(int rank, const Departure& departure);
  void expel(int rank, const std::string& what);
  void failed(int source, const Status& failure, bool revocation = false);
  void broadcast(uint32_t type, const std::string& payload, int except);
  void tick();
  void report_outage();
  void end_if_empty();
  std::string name_of(int rank) const;
  std::string slowest() const;

  ProcessServer* server_;
  CommId communicator_;
  std::vector<Member> members_;
  std::map<uint64_t, Gather> gathers_;
  std::string first_failure_;  // payload of kControlFail, for ranks that join later; empty: none
  double timeout_;
  std::optional<Patience> patience_;
  std::vector<std::vector<Address>> listeners_;  // by rank, until it has come; may be empty
  SilenceClock clock_;
  double waited_ = 0;  // seconds, for the ranks that are absent
  EventLoop::TimerId timer_ = 0;
  OutageNotice outage_{static_cast<int>(members_.size())};
  uint64_t withdrawn_ = 0;  // the latest gather that was
  bool fails_open_ = false;
  bool ended_ = false;
  bool showed_calls_ = false;
  bool reported_mismatch_ = false;
};

}  // namespace theseus
