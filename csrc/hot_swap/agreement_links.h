// Carries agreement messages between the ranks of a communicator. It uses the data rails, so a broken control network
// does no harm. Where there are several, each message takes two FrameSessions, one over the even rails and one over the
// odd, so that a slow or dead NIC does not delay it.
//
// Messages are numbered per receiver, delivered in order, and deduplicated. The watch thread does all the work, so a
// rank answers while its application computes.
#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "priority/coflow.h"
#include "schedule/topology.h"
#include "transport/peer.h"

namespace theseus {

class AgreementLinks {
 public:
  enum class Kind : uint32_t { Agreement = 1, Member = 2, Wake = 3, Counts = 5 };
  // On the watch thread.
  using Receive = std::function<void(int from, Kind kind, std::string bytes)>;

  static Result<std::unique_ptr<AgreementLinks>> open(const CommId& communicator, int rank, std::vector<Peer> peers,
                                                      Receive receive);
  // Calls close().
  ~AgreementLinks();

  // When it returns, no callback is running (except one that calls it) and none follows. Idempotent.
  void close();

  // From now on, a peer that is out of reach is waited for: see ControlPlane::fail_open().
  void fail_open();

  // From now on, messages carry the priority that `current` returns on the watch thread, if it returns one. A call
  // waits for its agreement, so that must not queue behind less urgent traffic.
  void mark_with(std::function<Mark()> current);

  // From any thread. A message to a rank that has ended is dropped.
  void send(int to, Kind kind, std::string bytes);
  // Whether the kernel has everything sent so far. A link's first messages wait until its peer has answered.
  bool flushed() const;
  // Waits for that, for at most a second. Not on the watch thread.
  void flush();
  // For a rank that has waited `seconds` for an agreement: an error if no path to a peer has worked for the time limit.
  // No data is under way then, and the control plane may have a network of its own, so nothing else would notice.
  Status check_paths(double seconds) const;

 private:
  struct State;
  explicit AgreementLinks(std::shared_ptr<State> state) : state_(std::move(state)) {}
  std::shared_ptr<State> state_;
};

}  // namespace theseus
