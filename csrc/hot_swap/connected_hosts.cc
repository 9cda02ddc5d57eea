#include "hot_swap/connected_hosts.h"

#include <algorithm>
#include <cstdint>

#include "base/os/per_process.h"
#include "base/wire.h"
#include "bootstrap/agent/agent_client.h"
#include "bootstrap/process_server.h"
#include "hot_swap/job_name.h"

namespace theseus {

// Only the watch thread touches it.
class ConnectedHosts::Reporter {
 public:
  static void add(const std::shared_ptr<ConnectedHosts>& hosts) {
    EventLoop& loop = ProcessServer::get().value()->loop();
    loop.post([&loop, weak = std::weak_ptr(hosts)] {
      Reporter& own = per_process([&loop] { return new Reporter(loop); });
      own.all_.push_back(weak);
      own.has_changed_ = true;
    });
  }

 private:
  static constexpr double kPeriodSeconds = 0.5;

  explicit Reporter(EventLoop& loop) {
    loop.add_timer(kPeriodSeconds, [this] { tick(); });
  }

  void tick() {
    has_changed_ |= std::erase_if(all_, [](const auto& weak) { return weak.expired(); }) > 0;
    size_t departed = 0;
    for (const auto& weak : all_) {
      if (const auto each = weak.lock(); each && each->departures_) departed += each->departures_->count();
    }
    has_changed_ |= std::exchange(departed_, departed) != departed;
    if (std::exchange(has_changed_, false)) AgentClient::instance().set_connected_hosts(payload());
  }

  // That of CONNECTED, as theseus_py/agent/ipc/connected.py reads it.
  std::string payload() const {
    std::map<Key, uint32_t> most_ranks;
    for (const auto& weak : all_) {
      const std::shared_ptr<ConnectedHosts> each = weak.lock();
      if (each == nullptr) continue;
      const bool is_whole = each->departures_ == nullptr || each->departures_->count() == 0;
      // Without rank 0, no member list travels over it, and nobody hears of further departures.
      if (!is_whole && each->departures_->find(0).has_value()) continue;
      const auto is_present = [&](int rank) { return is_whole || !each->departures_->find(rank).has_value(); };
      for (const auto& [key, ranks] : each->ranks_) {
        const auto present = static_cast<uint32_t>(std::ranges::count_if(ranks, is_present));
        if (present > 0) most_ranks[key] = std::max(most_ranks[key], present);
      }
    }
    WireWriter out;
    out.number(static_cast<uint32_t>(most_ranks.size()));
    for (const auto& [key, ranks] : most_ranks) out.text(key.first).text(key.second).number(ranks);
    return out.take();
  }

  std::vector<std::weak_ptr<ConnectedHosts>> all_;
  size_t departed_ = 0;
  bool has_changed_ = false;
};

std::shared_ptr<ConnectedHosts> ConnectedHosts::of_job(std::span<const Peer> peers,
                                                       std::shared_ptr<const Departures> departures) {
  auto own = std::make_shared<ConnectedHosts>();
  own->departures_ = std::move(departures);
  for (size_t rank = 0; rank < peers.size(); ++rank)
    own->ranks_[{"", peers[rank].host}].push_back(static_cast<int>(rank));
  Reporter::add(own);
  return own;
}

std::shared_ptr<ConnectedHosts> ConnectedHosts::of_partners(std::span<const Peer> peers, int rank,
                                                            std::shared_ptr<const Departures> departures) {
  const std::string& job = peers[static_cast<size_t>(rank)].job;
  if (job.empty() || std::ranges::find(peers, job, &Peer::job) - peers.begin() != rank) return nullptr;
  auto own = std::make_shared<ConnectedHosts>();
  own->departures_ = std::move(departures);
  for (size_t other = 0; other < peers.size(); ++other) {
    const Peer& peer = peers[other];
    if (peer.job == job || peer.job.empty()) continue;
    if (own->ranks_.empty()) tell_of_linked_jobs(job, peer.job);
    own->ranks_[{peer.job, peer.host_name}].push_back(static_cast<int>(other));
  }
  Reporter::add(own);
  return own;
}

}  // namespace theseus
