// One communicator's part in the job's context: it offers what this rank holds, installs what all ranks agreed on, and
// selects among the installed schedules.
//
// The request path only reads next_event(). A decision is installed before exactly the request that the agreement
// named. The watch thread answers peers meanwhile, so a rank whose application is behind still takes part and delays no
// other.
//
// Where the real NCCL runs calls, it fails open (docs/internals/fail-open.md): its agreements float, and there are none
// while nothing could change a selection.
#pragma once

#include <atomic>
#include <bitset>
#include <condition_variable>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "bootstrap/control/outage_notice.h"
#include "context/agreement.h"
#include "context/hooks.h"
#include "hot_swap/agreement_links.h"
#include "hot_swap/context_state.h"
#include "hot_swap/count_exchange.h"
#include "hot_swap/job_log.h"
#include "hot_swap/mailboxes.h"
#include "hot_swap/membership.h"
#include "hot_swap/schedules.h"
#include "select/selector.h"

namespace theseus {

struct Arrival {
  bool changed = false;  // earlier selections are invalid
  bool waited = false;
};

class Adaptation final : public Holdings, public JobLogListener, public std::enable_shared_from_this<Adaptation> {
 public:
  // `host_ports`: the communicator's shared-memory ports if all ranks are on one host, else null. `is_successor`: it
  // may replace another, whose schedules it then prepares first. `fails_open`: from the first agreement on.
  static Result<std::shared_ptr<Adaptation>> start(const CommId& communicator, int rank, const std::vector<Peer>& peers,
                                                   const Topology& topology, PortSource* host_ports, PlanCheck fits,
                                                   bool is_successor, bool fails_open);
  ~Adaptation() override;

  // --- Under the communicator's lock.
  // For one that did not start so; it takes effect after the next agreement. All ranks call it.
  void fail_open();
  bool fails_open() const { return fails_open_; }
  // See AgreementLinks::mark_with().
  void mark_agreements_with(std::function<Mark()> current) { links_->mark_with(std::move(current)); }
  // Requests run plans or relays, so it follows the context even while no schedule is published.
  void keep_active() { is_kept_active_ = true; }
  // Whether the tuner needs agreed_time_us() to advance. Floating agreements otherwise leave it, unless a policy may.
  void want_clock(bool wants) { tuner_wants_clock_ = wants; }
  // Whether this rank has read of a published schedule, which other ranks may not have yet.
  bool sees_published() const { return schedules_->has_published(); }
  // The first request id for which arrive() must be called before the selection.
  uint64_t next_event() const { return next_event_; }
  // Does what is due before `request`: joins an agreement, waits for one, or installs one. `pause` is called between
  // polls, and ends the wait by failing.
  Result<Arrival> arrive(uint64_t request, const std::function<Status()>& pause);
  bool has_schedules(Collective collective) const { return selector_ != nullptr && !selector_->empty(collective); }
  // Whether one of them is not the healer's.
  bool has_published(Collective collective) const { return published_.test(static_cast<size_t>(collective)); }
  // Whether one of them was published for trial.
  bool has_trials(Collective collective) const { return for_trial_.test(static_cast<size_t>(collective)); }
  // Schedules are known by numbers that are equal on all ranks and, unlike their ids, never reused.
  SelectedSchedule select(const PolicyRequest& request, uint64_t id);
  std::vector<ScheduleVerdict> explain(const PolicyRequest& request, uint64_t id);
  const Snapshot& installed() const { return installed_; }
  const LoadedSchedules& installed_schedules() const { return installed_schedules_; }
  // Null unless it is installed.
  std::shared_ptr<const LoadedSchedule> schedule(uint32_t number) const;
  // The schedule at the root of an installed one's chain of replacements.
  uint32_t oldest_replaced(uint32_t number) const;
  // The tuner's finished rounds, for all offers from now on.
  void offer_times(TrialTimes times);
  // A round of trials ends after `requests` more at the earliest. An agreement then follows at once, if K allows it.
  void expect_times(uint64_t requests) { requests_until_times_ = requests; }
  // The time of the last agreement that was installed: a clock that is equal on all ranks at each request.
  uint64_t agreed_time_us() const { return agreed_time_us_; }
  // The rounds that the last arrive() found finished on all ranks; once.
  TrialTimes take_agreed_times() { return std::exchange(agreed_times_, {}); }
  // Waits until no peer can need this rank for an agreement that has started here.
  Status finish(const std::function<Status()>& pause);

  // Call before `host_ports` is destroyed: the watch thread does not touch it afterwards.
  void close();

  ContextState state() const;
  CountExchange& counts() const { return *counts_; }
  // As in AgreementLinks.
  Status check_paths(double seconds) const { return links_->check_paths(seconds); }
  // The ranks that this one exchanges agreement messages with.
  const std::vector<int>& neighbours() const { return neighbours_; }

 private:
  Adaptation(const CommId& communicator, int rank, const std::vector<Peer>& peers, const Topology& topology,
             PlanCheck fits);

  // Called under mutex_, on the watch thread or under the communicator's lock.
  Offer offer() override;
  Confirmation decode(const Offer& candidate) override;
  void log_grew() override;

  // The following need mutex_.
  // Sends the state machine's messages after a step, and updates the statistics.
  void after_step(std::vector<AgreementMessage> messages);
  void take(int from, std::string_view bytes);
  // Handles the messages in the mailboxes, so that no peer waits for this rank.
  void poll();
  // Makes the neighbours poll their mailboxes, and these theirs, because some rank is not making requests.
  void wake_peers();
  // Begins a floating agreement if one is due. Also needs the communicator's lock.
  void propose();

  // On rank 0's watch thread: cancels a vote that some rank does not answer, and tells of agreements that stand still.
  void check_progress();
  void receive(int from, AgreementLinks::Kind kind, const std::string& bytes);
  Status wait(std::unique_lock<std::mutex>& lock, const std::function<bool()>& over,
              const std::function<Status()>& pause);
  // Unlocks, and flushes what this rank has sent: other ranks need it for a decision, and this process may end at any
  // moment.
  void unlock_and_flush(std::unique_lock<std::mutex>& lock);
  // The next request before which this rank has work to do or should poll.
  uint64_t event_after(uint64_t request) const;
  bool install(const Decision& decision);
  void install_candidate(const Decision& decision);
  uint32_t propose_k(uint64_t request) const;
  // The estimated time per request, from the requests since the last boundary and the previous estimate.
  double seconds_each(uint64_t request) const;

  const CommId communicator_;
  const int rank_;
  const std::shared_ptr<Schedules> schedules_;
  std::vector<int> neighbours_;
  std::unique_ptr<AgreementLinks> links_;
  std::unique_ptr<CountExchange> counts_;
  Mailboxes mailboxes_;                     // empty unless all ranks share one host
  std::shared_ptr<Membership> membership_;  // null without an agent
  std::atomic<bool> fails_open_{false};
  std::atomic<bool> tuner_wants_clock_{false};
  EventLoop::TimerId progress_timer_ = 0;
  OutageNotice outage_;  // for the watch thread

  mutable std::mutex mutex_;  // guards machine_, broken_, candidates_, state_ and times_
  std::condition_variable decided_;
  std::unique_ptr<Agreement> machine_;
  Status broken_;  // a peer has violated the protocol
  struct Candidate {
    Snapshot snapshot;
    LoadedSchedules schedules;
  };
  std::deque<Candidate> candidates_;  // from decode(), for decisions that are not installed yet
  ContextState state_;
  LogSegment offered_;
  TrialTimes times_;
  uint32_t next_k_ = 100;
  uint64_t begun_ns_ = 0;  // when this rank joined the current agreement; 0: it has not
  uint64_t decided_count_ = 0;
  uint64_t woken_ns_ = 0;  // when wake_peers() last sent
  uint64_t offered_ns_ = 0;
  bool has_new_times_ = false;         // since the last offer
  std::optional<uint64_t> slow_vote_;  // the agreement that was voting at the last check_progress()

  // Under the communicator's lock.
  uint64_t next_event_ = 1;
  bool is_kept_active_ = false;
  Snapshot installed_;
  LoadedSchedules installed_schedules_;
  std::bitset<kCollectives> for_trial_;
  std::bitset<kCollectives> published_;
  uint32_t first_number_ = 0;  // of the installed segment's schedule 0
  Hooks hooks_;
  TrialTimes agreed_times_;
  uint64_t agreed_time_us_ = 0;
  std::optional<uint64_t> requests_until_times_;  // as expect_times() has said since the last arrive()
  uint64_t times_expected_at_ = 0;                // the request that follows the round
  std::unique_ptr<Selector> selector_;
  uint64_t boundary_ = 1;  // the request before which the last agreement was installed
  uint64_t boundary_ns_ = 0;
  double seconds_each_ = 0;
};

}  // namespace theseus
