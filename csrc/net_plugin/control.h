// The session beside each of NCCL's connections. Its ends exchange their Peer records over it, introduce their hosts'
// agents to each other, open queue pairs, and learn from its end that the other has left. It outlives resets and moves
// between NICs.
//
// The watch thread serves it, so neither end waits for the other to call the plugin. Once it is set up, neither
// silence nor a firewall ends it: RDMA may work where TCP does not, and NCCL waits for a paused rank. It sends nothing
// while the data path has no use for it.
#pragma once

#include <array>
#include <atomic>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <vector>

#include "bootstrap/control/departures.h"
#include "bootstrap/frame_session.h"
#include "hot_swap/connected_hosts.h"
#include "hot_swap/membership.h"
#include "net_plugin/process.h"

namespace theseus::nccl_net {

// To the layers below, a connection is a communicator of two ranks.
inline constexpr int kSender = 0;
inline constexpr int kReceiver = 1;

// For how long NCCL tries to connect if every try ends with this errno. 0: none has ended yet.
double seconds_to_connect(int error);

class Control : public std::enable_shared_from_this<Control> {
 public:
  // Both stay open until close(), or until the other end closes.
  static std::shared_ptr<Control> dial(const Process& process, const std::vector<int>& rails, const Id128& listener,
                                       std::vector<Address> addresses);
  // On the watch thread, as is offer(), which takes the further connections with the same id_of().
  static std::shared_ptr<Control> accept(const Process& process, const std::vector<int>& rails, const Hello& hello,
                                         Socket socket);
  void offer(const Hello& hello, Socket socket);
  static CommId id_of(const Hello& hello);
  // `rank`: kSender or kReceiver. `rails`: of the device that NCCL has chosen for this end; none if that is a device
  // of the site's plugin.
  Control(const Process& process, const CommId& id, int rank, const std::vector<int>& rails);
  void close(std::string why = "it was closed here");

  // Frames of the data path, whose types are from 16 on. The listener runs on the watch thread. It gets all that have
  // come or will come, and then nothing for the end of the session.
  using Listener = std::function<void(const std::optional<Frame>&)>;
  void listen(Listener listener);
  void send(uint32_t type, std::string payload);

  const CommId& id() const { return id_; }
  int rank() const { return rank_; }
  // Whether the ends know each other. An error if they never will.
  Result<bool> has_met() const;
  // These four once they do.
  const std::vector<Peer>& both() const { return peers_; }
  const Peer& other() const { return peers_[static_cast<size_t>(1 - rank_)]; }
  const std::vector<int>& rails_of(int rank) const { return rails_[static_cast<size_t>(rank)]; }
  int rail_of(int rank) const { return rails_of(rank).front(); }
  const std::shared_ptr<Departures>& departures() const { return departures_; }
  bool other_has_left() const { return departures_->count() > 0; }

  // Whether the connection waits wherever NCCL's would. It does unless the user has set THESEUS_HEARTBEAT_TIMEOUT.
  bool waits_like_nccl() const { return waits_like_nccl_; }
  // Whether the other end has answered within the last second. If not, it is asked. A data path gives up nothing that
  // still works without this, because the replacement needs the session.
  bool answers();
  // These four are false unless an answer or an acknowledgement is due.
  bool is_silent() const { return is_silent_; }
  bool is_overdue() const { return is_overdue_; }
  // Its process has ended, or a firewall makes it seem so. A failure of the data path tells which.
  bool may_have_ended() const { return may_have_ended_; }
  // NCCL would have given up connecting to it.
  bool is_unreachable() const { return is_unreachable_; }

 private:
  // These run on the watch thread.
  FrameSession::Options session_options();
  void on_heartbeat();
  void take(const Frame& frame);
  void send_self();
  void meet(Peer other, const std::vector<int>& rails);
  void introduce_agents();
  void end(const std::string& why);

  const Process& process_;
  const CommId id_;
  const int rank_;
  std::array<std::vector<int>, 2> rails_;
  const std::shared_ptr<Departures> departures_ = std::make_shared<Departures>(2);
  mutable std::mutex mutex_;  // guards peers_, which only the watch thread writes
  std::vector<Peer> peers_;
  std::shared_ptr<FrameSession> session_;  // null after its end
  std::shared_ptr<Membership> membership_;
  std::shared_ptr<ConnectedHosts> connected_hosts_;
  Listener listener_;
  std::vector<Frame> unheard_;  // before listen()
  double silent_seconds_ = 0;   // at the last heartbeat
  double used_tries_ = 0;       // the fraction of NCCL's tries to connect that this silence would have taken
  std::atomic<bool> has_asked_{false};
  std::atomic<uint64_t> answer_holds_until_ns_{0};
  std::atomic<bool> is_silent_{false}, is_overdue_{false}, may_have_ended_{false}, is_unreachable_{false};
  const bool waits_like_nccl_;
};

}  // namespace theseus::nccl_net
