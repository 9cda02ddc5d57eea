// Tells the agents which hosts belong to one job. Every communicator does this for its own hosts, and the agents merge
// what they hear (theseus_py/agent/raft/members.py), so no communicator needs to have all ranks or to come first.
//
// 1. The ranks settle on one job name (hot_swap/job_name.h), along the edges of the agreement tree.
// 2. The first rank of each host sends rank 0 the address of its agent. Rank 0 gives its own agent the list of them,
//    with a random secret.
// 3. Whenever the member list of rank 0's agent changes, rank 0 sends it to the first rank of each host. A host whose
//    agent knows more members sends its list back. The ranks do not look into these lists.
//
// The messages use the agreement links, long after the communicator is ready. A host that has lost its healing tells
// rank 0 in the same way, so that the job warns only once.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/wire.h"
#include "bootstrap/agent/agent_client.h"
#include "bootstrap/event_loop.h"
#include "hot_swap/job_name.h"
#include "schedule/topology.h"
#include "transport/peer.h"

namespace theseus {

class Membership : public std::enable_shared_from_this<Membership> {
 public:
  using Send = std::function<void(int to, std::string bytes)>;

  // `neighbours`: this rank's in the agreement tree. `send` may be called until stop().
  static std::shared_ptr<Membership> start(const CommId& communicator, int rank, const std::vector<Peer>& peers,
                                           const Topology& topology, std::vector<int> neighbours, Send send);
  void stop();
  // On the watch thread.
  void receive(int from, const std::string& bytes);
  // On rank 0's watch thread: the list of this communicator's agents, with a new secret. It is empty until every host
  // has sent its address under the job's name.
  std::string make_list() const;

 private:
  Membership() = default;
  void tick();
  void send(int to, std::string bytes);
  // Passes a new name of the process on, and starts the introductions again under it.
  void follow_job_name();
  void take_job_name(int from, WireReader& in);
  void take_list(int from, WireReader& in);
  void introduce_host(const AgentClient::Contact& agent);
  void introduce_all(const AgentClient::Contact& agent);
  bool is_oldest();
  void report_agent_problems();
  void warn_of_loss(int rank, const std::string& why) const;

  EventLoop* loop_ = nullptr;
  EventLoop::TimerId timer_ = 0;
  int rank_ = 0;
  std::vector<std::string> hosts_;  // identity, by rank
  std::vector<int> leaders_;        // first rank of each host
  std::vector<int> neighbours_;
  std::mutex mutex_;  // guards send_
  Send send_;

  // Only the watch thread uses what follows.
  int ticks_ = 0;
  bool loss_reported_ = false;
  std::string job_;  // the name that the neighbours expect this rank to have
  struct Progress {
    std::string address;   // that rank 0 has of this host's agent
    std::string received;  // the last list from rank 0
    std::string sent;      // the last list that this rank sent
    bool listed = false;   // rank 0: its agent has the communicator's hosts
  } progress_;
  struct Introduced {
    std::string job;
    std::string address;
  };
  std::map<std::string, Introduced> agents_;  // rank 0: by host
};

}  // namespace theseus
