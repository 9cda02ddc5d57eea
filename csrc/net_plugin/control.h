// The session beside each of NCCL's connections. Its ends exchange their Peer records over it, introduce their hosts'
// agents to each other, and learn from its end that the other has left. It outlives resets and moves between NICs.
//
// The watch thread serves it, so neither end waits for the other to call the plugin. Once it is set up, silence does
// not end it: RDMA may work where TCP does not, and NCCL waits for a paused rank.
#pragma once

#include <memory>
#include <mutex>
#include <optional>
#include <vector>

#include "bootstrap/frame_session.h"
#include "hot_swap/membership.h"
#include "net_plugin/device.h"
#include "transport/multirail/multirail.h"

namespace theseus::nccl_net {

// To the layers below, a connection is a communicator of two ranks.
inline constexpr int kSender = 0;
inline constexpr int kReceiver = 1;

class Control : public std::enable_shared_from_this<Control> {
 public:
  // Both stay open until close(), or until the other end closes.
  static std::shared_ptr<Control> dial(const Device& device, const Id128& listener, std::vector<Address> addresses);
  // On the watch thread, as is offer(), which takes the further connections with the same id_of().
  static std::shared_ptr<Control> accept(const Device& device, const Hello& hello, Socket socket);
  void offer(const Hello& hello, Socket socket);
  static CommId id_of(const Hello& hello);
  // `rank`: kSender or kReceiver.
  Control(const Device& device, const CommId& id, int rank) : device_(device), id_(id), rank_(rank) {}
  void close();

  const CommId& id() const { return id_; }
  int rank() const { return rank_; }
  // Of both ends, by rank; empty until the other's has come. An error if it never will.
  Result<std::vector<Peer>> peers() const;
  const std::shared_ptr<Departures>& departures() const { return departures_; }
  bool other_has_left() const { return departures_->count() > 0; }

 private:
  // These run on the watch thread.
  FrameSession::Options session_options();
  void take(const Frame& frame);
  void meet(Peer other);
  void introduce_agents();
  void end(const std::string& why);

  const Device& device_;
  const CommId id_;
  const int rank_;
  const std::shared_ptr<Departures> departures_ = std::make_shared<Departures>(2);
  mutable std::mutex mutex_;  // guards peers_, which only the watch thread writes
  std::vector<Peer> peers_;
  std::shared_ptr<FrameSession> session_;  // null after its end
  std::shared_ptr<Membership> membership_;
};

}  // namespace theseus::nccl_net
