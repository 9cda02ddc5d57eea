#include "hot_swap/membership.h"

#include <algorithm>
#include <chrono>
#include <set>
#include <utility>

#include "base/env.h"
#include "base/notice.h"
#include "base/os/per_process.h"
#include "base/random.h"
#include "bootstrap/process_server.h"
#include "hot_swap/succession.h"
#include "observe/call_page.h"
#include "transport/rail/flow_page.h"

namespace theseus {
namespace {

constexpr double kTickSeconds = 0.25;
constexpr int kStartTicks = 4;  // a job that ends sooner never sees an agent
constexpr uint8_t kAddress = 1;
constexpr uint8_t kList = 2;
constexpr uint8_t kLoss = 3;
constexpr uint8_t kJobName = 4;
constexpr size_t kLongestLoss = 1000;
constexpr size_t kAgentSecretBytes = 32;

uint64_t wall_clock_ns() {
  return static_cast<uint64_t>(std::chrono::nanoseconds(std::chrono::system_clock::now().time_since_epoch()).count());
}

std::string name_message(const JobName& name) {
  return WireWriter().number(kJobName).text(name.text).number(uint8_t{name.generated}).number(name.since_ns).take();
}

std::string list_message(const std::string& job, const std::string& list) {
  return WireWriter().number(kList).text(job).text(list).take();
}

void warn_of_new_name(const std::string& before, const std::string& now) {
  warn_user("job '" + before + "' shares a communicator with job '" + now +
            "', and goes on under that name; give all ranks the same THESEUS_JOB_ID");
}

}  // namespace

std::shared_ptr<Membership> Membership::start(const CommId& communicator, int rank, const std::vector<Peer>& peers,
                                              const Topology& topology, std::vector<int> neighbours, Send send) {
  Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return nullptr;
  std::shared_ptr<Membership> own(new Membership);
  own->loop_ = &(*server)->loop();
  own->rank_ = rank;
  // All ranks begin with one name, because `theseus run` generates a different one on each host: the first that the
  // user has given, else rank 0's. Only a process that has another from an earlier communicator needs to send a
  // message.
  const auto named = std::ranges::find_if(peers, &Peer::job_is_given);
  const std::string& first = named == peers.end() ? peers[0].job : named->job;
  own->job_ = first.empty() ? communicator.to_string() : first;
  const auto renamed =
      std::ranges::find_if(peers, [&](const Peer& each) { return each.job_is_given && each.job != first; });
  if (renamed - peers.begin() == rank) warn_of_new_name(renamed->job, first);
  assume_job_name({own->job_, !is_given_name(own->job_), wall_clock_ns()});
  own->neighbours_ = std::move(neighbours);
  own->send_ = std::move(send);
  for (const Peer& peer : peers) own->hosts_.push_back(peer.host);
  for (const std::vector<int>& ranks : ranks_by_host(topology)) own->leaders_.push_back(ranks.front());
  own->timer_ = own->loop_->add_timer(kTickSeconds, [weak = std::weak_ptr(own)] {
    if (const auto membership = weak.lock()) membership->tick();
  });
  return own;
}

void Membership::stop() {
  loop_->remove_timer(timer_);
  const std::lock_guard lock(mutex_);
  send_ = nullptr;
}

void Membership::send(int to, std::string bytes) {
  const std::lock_guard lock(mutex_);
  if (send_) send_(to, std::move(bytes));
}

void Membership::tick() {
  follow_job_name();
  tell_agent_of_successions();
  if (++ticks_ < kStartTicks) return;
  AgentClient& client = AgentClient::instance();
  if (ticks_ == kStartTicks) client.start(job_, hosts_[static_cast<size_t>(rank_)], flow_page_fd(), call_page_fd());
  if (std::find(leaders_.begin(), leaders_.end(), rank_) == leaders_.end()) return;
  if (is_oldest()) report_agent_problems();
  const AgentClient::Contact agent = client.contact();
  if (agent.job != job_ || agent.address.empty()) return;
  rank_ == 0 ? introduce_all(agent) : introduce_host(agent);
}

void Membership::follow_job_name() {
  const JobName name = job_name_of_process();
  if (name.text == job_) return;
  job_ = name.text;
  progress_ = {};
  for (const int neighbour : neighbours_) send(neighbour, name_message(name));
}

void Membership::take_job_name(int from, WireReader& in) {
  const JobName heard{in.text(), in.flag(), in.number<uint64_t>()};
  if (!in.at_end()) return;
  const std::string before = job_name_of_process().text;
  const JobName name = merge_job_name(heard);
  if (name.text != heard.text) send(from, name_message(name));
  if (name.text != before) {
    AgentClient::instance().change_job(name.text);
    if (rank_ == 0 && is_given_name(before)) warn_of_new_name(before, name.text);
  }
  follow_job_name();
}

void Membership::introduce_host(const AgentClient::Contact& agent) {
  if (progress_.address != agent.address) {
    progress_.address = agent.address;
    send(0, WireWriter().number(kAddress).text(job_).text(agent.address).take());
  }
  const std::string& list = agent.members;
  if (progress_.received.empty() || list.empty() || list == progress_.received || list == progress_.sent) return;
  progress_.sent = list;
  send(0, list_message(job_, list));
}

void Membership::introduce_all(const AgentClient::Contact& agent) {
  std::string list = agent.members;
  if (!progress_.listed) {
    agents_[hosts_[0]] = {job_, agent.address};
    const std::string made = make_list();
    if (made.empty()) return;
    progress_.listed = true;
    AgentClient::instance().set_members(made);
    if (!list.empty()) return;  // the merged list follows at the next tick
    list = made;
  }
  if (list.empty() || list == progress_.sent) return;
  progress_.sent = list;
  for (const int leader : leaders_) {
    if (leader != 0) send(leader, list_message(job_, list));
  }
}

// The payload of MEMBERS, as theseus_py/agent/raft/members.py reads it.
std::string Membership::make_list() const {
  std::string secret(kAgentSecretBytes, '\0');
  fill_random(secret.data(), secret.size());
  // In the order in which schedules number hosts: by first rank. Ranks without shared memory count as hosts of their
  // own there, but have one agent.
  std::vector<std::string> hosts;
  std::set<std::string> seen;
  for (const int leader : leaders_) {
    const std::string& host = hosts_[static_cast<size_t>(leader)];
    if (seen.insert(host).second) hosts.push_back(host);
  }
  const auto count = static_cast<uint32_t>(hosts.size());
  WireWriter out;
  out.text(secret).number(count);
  for (const std::string& host : hosts) {
    const auto agent = agents_.find(host);
    if (agent == agents_.end() || agent->second.job != job_) return "";
    out.text(agent->first).text(agent->second.address);
  }
  const uint64_t now = wall_clock_ns();
  out.number(now).number(now).number(static_cast<uint32_t>(hosts_.size())).number(count);
  for (uint32_t i = 0; i < count; ++i) out.number(uint32_t{0});
  if (const uint64_t since = time_of_succession(hosts_); since != 0) {
    out.number(since).number(uint32_t{0}).number(uint32_t{0});
  }
  return out.take();
}

// The process's oldest communicator represents the job. Usually that is the one with all ranks.
bool Membership::is_oldest() {
  auto& oldest = per_process([] { return new std::weak_ptr<Membership>; });
  if (oldest.expired()) oldest = weak_from_this();
  return oldest.lock().get() == this;
}

void Membership::report_agent_problems() {
  const AgentClient::Trouble trouble = AgentClient::instance().trouble();
  auto& warned = per_process([] { return new std::set<std::string>; });
  if (!trouble.warning.empty() && warned.insert(trouble.warning).second) warn_user(trouble.warning);
  if (trouble.lost.empty() || std::exchange(loss_reported_, true)) return;
  if (rank_ == 0) return warn_of_loss(0, trouble.lost);
  send(0, WireWriter().number(kLoss).text(trouble.lost.substr(0, kLongestLoss)).take());
}

void Membership::warn_of_loss(int rank, const std::string& why) const {
  bool& warned = per_process([] { return new bool(false); });
  if (std::exchange(warned, true)) return;
  const char* lost = settings::healing() == "off" ? "gets no new schedules" : "has lost its healing";
  warn_user("job '" + job_ + "' " + lost + ": on the host of rank " + std::to_string(rank) + ", " + why +
            "; collectives go on (see 'theseus status' there)");
}

void Membership::receive(int from, const std::string& bytes) {
  if (from < 0 || from >= static_cast<int>(hosts_.size())) return;
  follow_job_name();
  WireReader in(bytes);
  const auto kind = in.number<uint8_t>();
  if (kind == kAddress && rank_ == 0) {
    Introduced agent{in.text(), in.text()};
    if (!in.at_end()) return;
    agents_[hosts_[static_cast<size_t>(from)]] = std::move(agent);
    progress_.sent.clear();  // the host may have missed the list
    if (const AgentClient::Contact own = AgentClient::instance().contact(); own.job == job_ && !own.address.empty()) {
      introduce_all(own);
    }
  } else if (kind == kLoss && rank_ == 0) {
    const std::string why = in.text();
    if (in.at_end()) warn_of_loss(from, why);
  } else if (kind == kList) {
    take_list(from, in);
  } else if (kind == kJobName) {
    take_job_name(from, in);
  }
}

void Membership::take_list(int from, WireReader& in) {
  const std::string job = in.text();
  std::string list = in.text();
  if (!in.at_end() || job != job_) return;
  if (from == 0) progress_.received = list;
  if (list != AgentClient::instance().contact().members) AgentClient::instance().set_members(std::move(list));
}

}  // namespace theseus
