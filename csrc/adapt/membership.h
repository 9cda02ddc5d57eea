// Introduces the agents of a job's hosts to each other. The first rank of each host starts its agent and sends rank 0
// the agent's address; rank 0 sends all of them the whole list and a random secret for the agents. These messages use
// the agreement links, long after the communicator is ready. A host that has lost its healing tells rank 0 in the same
// way, so that the job warns only once.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "base/ids.h"
#include "net/event_loop.h"
#include "schedule/topology.h"
#include "transport/peer.h"

namespace theseus {

class Membership : public std::enable_shared_from_this<Membership> {
 public:
  using Send = std::function<void(int to, std::string bytes)>;

  // `send` may be called until stop().
  static std::shared_ptr<Membership> start(const CommId& communicator, int rank, const std::vector<Peer>& peers,
                                           const Topology& topology, Send send);
  void stop();
  // On the watch thread.
  void receive(int from, const std::string& bytes);

 private:
  Membership() = default;
  void tick();
  void add(const std::string& host, const std::string& address);
  bool is_oldest();
  void report_agent_problems();
  void warn_of_loss(int rank, const std::string& why) const;
  void take_list(const std::string& bytes);

  EventLoop* loop_ = nullptr;
  EventLoop::TimerId timer_ = 0;
  int rank_ = 0;
  std::string job_;
  std::vector<std::string> hosts_;  // identity, by rank
  std::vector<int> leaders_;        // first rank of each host
  std::mutex mutex_;                // guards send_
  Send send_;
  // Only the watch thread uses what follows.
  int ticks_ = 0;
  bool loss_reported_ = false;
  bool address_sent_ = false;                  // rank 0 has this host's agent address
  std::map<std::string, std::string> agents_;  // rank 0: by host
};

}  // namespace theseus
