#include "hot_swap/succession.h"

#include <algorithm>
#include <atomic>
#include <chrono>
#include <map>
#include <mutex>
#include <set>

#include "base/os/per_process.h"
#include "base/wire.h"
#include "bootstrap/agent/agent_client.h"

namespace theseus {
namespace {

struct Lineages {
  struct Newest {
    Generation generation;
    uint64_t since_ns = 0;
    bool has_ended = false;
  };
  std::atomic<bool> expected{false};
  std::mutex mutex;  // guards what follows
  std::map<std::string, Newest> newest;
  std::set<std::string> dismissed;
  bool untold = false;
};

Lineages& lineages() {
  return per_process([] { return new Lineages; });
}

// Needs the mutex.
void dismiss_hosts(const Generation& before, Generation& after) {
  Lineages& all = lineages();
  if (after.hosts.empty() && !before.hosts.empty()) after.hosts = {before.hosts[static_cast<size_t>(before.rank)]};
  all.untold |= !before.hosts.empty();
  all.dismissed.insert(before.hosts.begin(), before.hosts.end());
  for (const std::string& host : after.hosts) all.dismissed.erase(host);
}

}  // namespace

void expect_successors() { lineages().expected = true; }

bool has_lineages() { return lineages().expected; }

void note_successor(const std::string& lineage, Generation successor) {
  {
    const std::lock_guard lock(lineages().mutex);
    Lineages::Newest& newest = lineages().newest[lineage];
    dismiss_hosts(newest.generation, successor);
    const std::chrono::nanoseconds now = std::chrono::system_clock::now().time_since_epoch();
    newest = {std::move(successor), static_cast<uint64_t>(now.count())};
  }
  tell_agent_of_successions();
}

void note_shrink(const Generation& parent, Generation child) {
  {
    const std::lock_guard lock(lineages().mutex);
    dismiss_hosts(parent, child);
  }
  tell_agent_of_successions();
}

void note_end_of(const CommId& communicator) {
  const std::lock_guard lock(lineages().mutex);
  for (auto& [lineage, newest] : lineages().newest) {
    if (newest.generation.communicator == communicator) newest.has_ended = true;
  }
}

uint64_t time_of_succession(const std::vector<std::string>& hosts) {
  const std::lock_guard lock(lineages().mutex);
  uint64_t time = 0;
  for (const auto& [lineage, newest] : lineages().newest) {
    if (!newest.has_ended && newest.generation.hosts.size() > hosts.size()) return 0;
    if (newest.generation.hosts == hosts) time = std::max(time, newest.since_ns);
  }
  return time;
}

// The notice repeats the list that it refers to, so it cannot dismiss a host again that has come back since. It is sent
// even if no host has left, because it also tells the agent that this process carries the job on.
void tell_agent_of_successions() {
  Lineages& all = lineages();
  const std::lock_guard lock(all.mutex);
  if (!all.untold) return;
  const std::string list = AgentClient::instance().contact().members;
  if (list.empty()) return;
  WireWriter notice;
  notice.text("").text(list).number(static_cast<uint32_t>(all.dismissed.size()));
  for (const std::string& host : all.dismissed) notice.text(host);
  AgentClient::instance().set_members(notice.take());
  all.dismissed.clear();
  all.untold = false;
}

}  // namespace theseus
