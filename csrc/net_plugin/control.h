// The TCP connection beside each of NCCL's connections. Its ends exchange their Peer records over it, introduce their
// hosts' agents to each other, and learn from its end that the other has left.
//
// The watch thread serves it, so neither end waits for the other to call the plugin. Silence means nothing here,
// because it may cross the very NIC that has failed.
#pragma once

#include <memory>
#include <mutex>
#include <optional>
#include <vector>

#include "bootstrap/frames.h"
#include "hot_swap/membership.h"
#include "net_plugin/device.h"
#include "transport/multirail/multirail.h"

namespace theseus::nccl_net {

// To the layers below, a connection is a communicator of two ranks.
inline constexpr int kSender = 0;
inline constexpr int kReceiver = 1;

class Control : public std::enable_shared_from_this<Control> {
 public:
  // `rank`: kSender or kReceiver. It stays open until close(), or until the other end closes.
  static std::shared_ptr<Control> open(const Device& device, const CommId& id, int rank, Socket socket);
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
  std::shared_ptr<FrameConnection> frames_;
  std::shared_ptr<Membership> membership_;
};

}  // namespace theseus::nccl_net
