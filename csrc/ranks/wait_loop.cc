#include "ranks/wait_loop.h"

#include "base/env.h"
#include "bootstrap/agent/agent_client.h"

namespace theseus {
namespace {

// The loop in which this thread has last backed off, and the communicators that show its wait.
thread_local const WaitLoop* current_loop = nullptr;
thread_local std::vector<CallRecorder*> showing_recorders;

}  // namespace

// With more ranks than cores, a spinning rank keeps the rank that it waits for from running. Yielding is short as well:
// where ranks are in sessions of their own (torchrun), Linux's autogroups keep a yield from reaching the others at all.
void Waiter::configure() {
  const bool crowded = team_.links != nullptr && team_.links->crowded();
  crowded_ = crowded && team_.on_one_host() && settings::spin() > 0;
  spins_ = static_cast<int>(crowded ? std::min<int64_t>(settings::spin(), crowded_ ? 1 : 20) : settings::spin());
  yield_ns_ = crowded ? 50'000 : 200'000;
}

Status Waiter::check_timeout(uint64_t waited_ns, const char* awaited) const {
  const double limit = state_.timeout();
  if (limit <= 0 || static_cast<double>(waited_ns) <= limit * 1e9) return {};
  const std::string what = std::string("no ") + awaited + " after " + std::to_string(limit) + " s";
  const AgentClient& agent = AgentClient::instance();
  if (team_.side_links == nullptr) return agent.timeout(what + " (THESEUS_TIMEOUT)");
  // Only process groups have side links, and they set their own timeout.
  const bool patient = team_.peers[static_cast<size_t>(team_.rank)].patience > 0;
  return agent.timeout(what + " (the process group's timeout" +
                       (patient ? "; with THESEUS_HEARTBEAT_TIMEOUT set, a paused rank is named sooner)" : ")"));
}

bool Waiter::is_due_to_show() { return current_loop != nullptr && current_loop->shows_; }

void Waiter::show(const Awaited& awaited) {
  std::vector<int> peers = awaited.ranks;
  for (const RecvPort* port : awaited.messages) peers.push_back(port->peer());
  std::sort(peers.begin(), peers.end());
  peers.erase(std::unique(peers.begin(), peers.end()), peers.end());
  const uint32_t request = collective_ == nullptr ? 0 : collective_->signature.request;
  calls_.show_wait({WaitKind::Call, request, current_loop->waiting_since_, current_loop->yielding_since_}, peers);
  if (std::find(showing_recorders.begin(), showing_recorders.end(), &calls_) == showing_recorders.end()) {
    showing_recorders.push_back(&calls_);
  }
}

void WaitLoop::end_waiting() {
  if (reported_) waiter_.control_.report_waiting(nullptr);
  const uint64_t now = now_ns();
  waiter_.calls_.end_wait(now);
  current_loop = nullptr;
  if (shown_at_ == 0) return;
  for (CallRecorder* calls : showing_recorders) calls->end_wait(now);
  showing_recorders.clear();
}

uint64_t WaitLoop::note_waiting(uint64_t now) {
  if (yielding_since_ == 0) yielding_since_ = now;
  if (waiting_since_ == 0) {
    waiting_since_ = now;
    waiter_.calls_.begin_wait(now);
  }
  current_loop = this;
  shows_ = now - std::max(waiting_since_, shown_at_) > kShownWaitNs;
  if (shows_) shown_at_ = now;
  // Repeated, because the monitor of the communicator's GPU withdraws the report when a kernel ends.
  if ((!reported_ || (shows_ && waiter_.collective_ != nullptr)) && now - waiting_since_ > kLongWaitNs) {
    reported_ = true;
    waiter_.control_.report_waiting(waiter_.collective_);
  }
  return now - waiting_since_;
}

Status WaitLoop::flush_sends() {
  if (!waiter_.team_.uses_network()) return {};
  Links& links = *waiter_.team_.links;
  const auto poll = [&links](Status& error) {
    if (!links.holds_up_call()) return Advance::Done;
    error = links.progress();
    if (!error.ok()) return Advance::Failed;
    return links.holds_up_call() ? Advance::Blocked : Advance::Done;
  };
  THESEUS_TRY(run(poll, [&](uint64_t waited_ns) { return waiter_.check_peers(links, waited_ns); }));
  return links.end_call();
}

}  // namespace theseus
