#include "hot_swap/adaptation.h"

#include <sched.h>

#include <algorithm>
#include <chrono>
#include <future>

#include "base/clock.h"
#include "base/env.h"
#include "base/log.h"
#include "base/os/cores.h"
#include "bootstrap/process_server.h"
#include "context/agreement_tree.h"
#include "hot_swap/outside_plan.h"
#include "hot_swap/poll_pace.h"
#include "hot_swap/succession.h"
#include "hot_swap/worker.h"
#include "resource/family.h"

namespace theseus {
namespace {

// The target interval between agreements, and so about the delay until a published record takes effect. A request that
// takes more than half of it gets an agreement of its own, and waits for its few messages between hosts.
constexpr double kAheadSeconds = 0.05;
// A pause of the application counts as a request of at most this many seconds.
constexpr double kLongestRequest = 0.12;
// The state machine leaves at most kMaxUndone decisions waiting; the rest is for rejected candidates.
constexpr size_t kMaxCandidates = kMaxUndone + 16;
constexpr uint64_t kMailboxPollNs = 200'000;
constexpr uint64_t kSpinNs = 100'000;
constexpr uint64_t kWakePeriodNs = 1'000'000;
constexpr uint64_t kPauseNs = 20'000'000;
// A vote of a floating agreement is cancelled after one to two of these.
constexpr double kProgressSeconds = 0.5;
constexpr uint64_t kPollsPerWindow = 4;
constexpr auto kLongestFirstPreparation = std::chrono::milliseconds(250);

// The first agreement installs only what is prepared by then. A communicator that replaces a healed one would send its
// first request over the slow NIC, which takes far longer than this wait.
void await_first_preparation() {
  const auto prepared = std::make_shared<std::promise<void>>();
  const std::future<void> done = prepared->get_future();
  Worker::preparer().post([prepared] { prepared->set_value(); });
  (void)done.wait_for(kLongestFirstPreparation);
}

void pace_polls(const std::vector<Peer>& peers, int rank) {
  std::vector<std::string> masks;
  for (const Peer& peer : peers) {
    if (peer.host == peers[static_cast<size_t>(rank)].host) masks.push_back(peer.core_mask);
  }
  PollPace::note_ranks(static_cast<int>(masks.size()), count_cores(masks));
}

// An agreement that lasts long lacks processors, and frequent polls and wake-ups by all ranks would take more of them.
uint64_t backed_off(uint64_t least_ns, uint64_t waited_ns) { return std::clamp(waited_ns / 4, least_ns, kPauseNs); }

uint64_t wall_clock_us() {
  return static_cast<uint64_t>(
      std::chrono::duration_cast<std::chrono::microseconds>(std::chrono::system_clock::now().time_since_epoch())
          .count());
}

}  // namespace

Adaptation::Adaptation(const CommId& communicator, int rank, const std::vector<Peer>& peers, const Topology& topology,
                       PlanCheck fits)
    : communicator_(communicator),
      rank_(rank),
      schedules_(std::make_shared<Schedules>(rank, topology, dependable_slots(peers), std::move(fits))),
      outage_(static_cast<int>(peers.size())) {}

Adaptation::~Adaptation() { close(); }

void Adaptation::close() {
  note_end_of(communicator_);
  if (membership_ != nullptr) membership_->stop();
  if (links_ != nullptr) links_->close();
  if (progress_timer_ == 0) return;
  EventLoop& loop = ProcessServer::get().value()->loop();
  loop.run([&] {
    loop.remove_timer(std::exchange(progress_timer_, 0));
    outage_.drop();
  });
}

void Adaptation::fail_open() {
  if (fails_open_.exchange(true)) return;
  links_->fail_open();
  if (rank_ != 0) return;
  progress_timer_ = ProcessServer::get().value()->loop().add_timer(kProgressSeconds, [weak = weak_from_this()] {
    if (const auto self = weak.lock()) self->check_progress();
  });
}

void Adaptation::check_progress() {
  std::unique_lock lock(mutex_);
  if (slow_vote_ == machine_->agreements()) after_step(machine_->cancel());
  if (machine_->is_voting()) slow_vote_ = machine_->agreements();
  // Later than the control plane, which can name the rank.
  const bool stands_still =
      begun_ns_ != 0 && static_cast<double>(now_ns() - begun_ns_) / 1e9 > 2 * settings::heartbeat_timeout();
  lock.unlock();
  outage_.update(stands_still ? "a rank does not answer an agreement over the NICs of THESEUS_NICS" : "");
}

void Adaptation::log_grew() { schedules_->learn(); }

Result<std::shared_ptr<Adaptation>> Adaptation::start(const CommId& communicator, int rank,
                                                      const std::vector<Peer>& peers, const Topology& topology,
                                                      PortSource* host_ports, PlanCheck fits, bool is_successor,
                                                      bool fails_open) {
  std::shared_ptr<Adaptation> own(new Adaptation(communicator, rank, peers, topology, std::move(fits)));
  own->machine_ = std::make_unique<Agreement>(rank, topology.host_of_rank, *own);
  if (fails_open) own->machine_->start_floating();
  pace_polls(peers, rank);
  JobLog::instance().start();
  JobLog::instance().listen(own);
  own->log_grew();
  if (is_successor && summary_of(topology).hosts > 1) await_first_preparation();
  // A peer's first message may arrive before open() returns. Its handler waits for this lock.
  const std::lock_guard lock(own->mutex_);
  Result<std::unique_ptr<AgreementLinks>> links =
      AgreementLinks::open(communicator, rank, peers,
                           [weak = std::weak_ptr(own)](int from, AgreementLinks::Kind kind, const std::string& bytes) {
                             if (const auto adaptation = weak.lock()) adaptation->receive(from, kind, bytes);
                           });
  if (!links.ok()) return links.status();
  own->links_ = std::move(*links);
  const AgreementTree tree = agreement_trees(topology.host_of_rank)[static_cast<size_t>(rank)];
  own->neighbours_ = tree.children;
  if (tree.parent >= 0) own->neighbours_.push_back(tree.parent);
  const auto sender_of = [raw = own->links_.get()](AgreementLinks::Kind kind) {
    return [raw, kind](int to, std::string bytes) { raw->send(to, kind, std::move(bytes)); };
  };
  own->counts_ = std::make_unique<CountExchange>(topology, rank, sender_of(AgreementLinks::Kind::Counts));
  if (host_ports != nullptr && !fails_open) {
    Result<Mailboxes> opened = Mailboxes::open(*host_ports, own->neighbours_);
    if (!opened.ok()) return opened.status();
    own->mailboxes_ = std::move(*opened);
  }
  if (settings::job_log().empty()) {
    own->membership_ = Membership::start(communicator, rank, peers, topology, own->neighbours_,
                                         sender_of(AgreementLinks::Kind::Member));
  }
  if (fails_open) own->fail_open();
  own->boundary_ns_ = now_ns();
  if (!fails_open) own->after_step(own->machine_->reach(1));
  return own;
}

Offer Adaptation::offer() {
  schedules_->learn_awaited();
  Offer offer;
  Schedules::Held held = schedules_->held();
  offered_ = held.progress.segment;
  offer.log_id = offered_.log_id;
  offer.position = held.progress.position;
  offer.loaded = std::move(held.loaded);
  offer.next_k = next_k_;
  offer.time_us = wall_clock_us();
  offer.times = times_;
  offer.floats = fails_open_;
  offer.wants_clock = tuner_wants_clock_ || published_.any();
  offered_ns_ = now_ns();
  has_new_times_ = false;
  state_.log_id = offer.log_id;
  state_.read = offer.position;
  return offer;
}

// Ranks that offered from different segments mean different schedules by one bit. The candidate's position then lies
// before the later segment, or the digests differ, so the candidate is rejected.
Confirmation Adaptation::decode(const Offer& candidate) {
  Confirmation confirmation;
  Result<Snapshot> snapshot = JobLog::instance().snapshot(candidate.position, candidate.loaded);
  std::optional<LoadedSchedules> pinned;
  if (snapshot.ok() && snapshot->segment() == offered_) pinned = schedules_->pin(*snapshot);
  confirmation.acceptable = pinned.has_value();
  if (!pinned.has_value()) {
    confirmation.held_back_by = rank_;
    return confirmation;
  }
  confirmation.lowest_digest = confirmation.highest_digest = snapshot->digest;
  candidates_.push_back({std::move(*snapshot), std::move(*pinned)});
  if (candidates_.size() > kMaxCandidates) candidates_.pop_front();
  return confirmation;
}

void Adaptation::take(int from, std::string_view bytes) {
  Result<std::vector<AgreementMessage>> answers = machine_->receive(from, bytes);
  if (answers.ok()) {
    after_step(std::move(*answers));
  } else if (broken_.ok()) {
    broken_ = answers.status();
  }
}

void Adaptation::poll() {
  for (bool found = true; found;) {
    found = false;
    for (const int peer : mailboxes_.peers()) {
      const Message* message = mailboxes_.peek(peer);
      if (message == nullptr) continue;
      const std::string bytes(static_cast<const char*>(message->data), message->bytes);
      mailboxes_.drop(peer);
      take(peer, bytes);
      found = true;
    }
  }
}

void Adaptation::wake_peers() {
  // Repeated for as long as a rank waits: the answer of a woken rank may require another answer from it.
  const uint64_t now = now_ns();
  if (now - woken_ns_ < backed_off(kWakePeriodNs, begun_ns_ == 0 ? 0 : now - begun_ns_)) return;
  woken_ns_ = now;
  for (const int peer : mailboxes_.peers()) links_->send(peer, AgreementLinks::Kind::Wake, {});
}

void Adaptation::receive(int from, AgreementLinks::Kind kind, const std::string& bytes) {
  std::unique_lock lock(mutex_);
  switch (kind) {
    case AgreementLinks::Kind::Member: {
      const std::shared_ptr<Membership> membership = membership_;
      lock.unlock();
      if (membership != nullptr) membership->receive(from, bytes);
      return;
    }
    case AgreementLinks::Kind::Counts: return counts_->receive(from, bytes);
    case AgreementLinks::Kind::Agreement:
      poll();  // a mailbox may hold the decision after which agreements float
      take(from, bytes);
      if (has_new_times_) after_step(machine_->propose());
      break;
    case AgreementLinks::Kind::Wake:
      poll();
      if (machine_->under_way() && !machine_->floats()) wake_peers();
      break;
  }
  decided_.notify_all();
}

void Adaptation::after_step(std::vector<AgreementMessage> messages) {
  const uint64_t now = now_ns();
  if (machine_->agreements() != decided_count_) {
    decided_count_ = machine_->agreements();
    if (begun_ns_ != 0) state_.agreement_ns += now - begun_ns_;
    begun_ns_ = 0;
  }
  if (machine_->under_way() && begun_ns_ == 0) begun_ns_ = now;
  state_.messages += messages.size();
  for (AgreementMessage& message : messages) {
    if (message.floats || !mailboxes_.has(message.to)) {
      links_->send(message.to, AgreementLinks::Kind::Agreement, std::move(message.bytes));
    } else if (Status sent = mailboxes_.send(message.to, message.bytes); !sent.ok() && broken_.ok()) {
      broken_ = sent;
    }
  }
}

// With mailboxes, the other ranks are usually about to reach the same request, so the watch thread is not needed.
Status Adaptation::wait(std::unique_lock<std::mutex>& lock, const std::function<bool()>& over,
                        const std::function<Status()>& pause) {
  const bool by_mail = !mailboxes_.peers().empty() && !machine_->floats();
  const uint64_t since = now_ns();
  uint64_t paused = since;
  for (;;) {
    poll();
    if (over()) return {};
    if (!broken_.ok()) return broken_;
    const uint64_t now = now_ns();
    if (by_mail && now - since < kSpinNs) {
      lock.unlock();
      sched_yield();
      lock.lock();
      continue;
    }
    if (by_mail) wake_peers();
    decided_.wait_for(lock, std::chrono::nanoseconds(by_mail ? backed_off(kMailboxPollNs, now - since) : kPauseNs));
    if (now - paused < kPauseNs) continue;
    paused = now;
    lock.unlock();
    Status status = pause();
    if (status.ok()) status = links_->check_paths(static_cast<double>(now - since) / 1e9);
    lock.lock();
    THESEUS_TRY(status);
  }
}

void Adaptation::unlock_and_flush(std::unique_lock<std::mutex>& lock) {
  lock.unlock();
  if (mailboxes_.peers().empty() && !fails_open_) links_->flush();
}

void Adaptation::propose() {
  if (!machine_->floats() || !(is_kept_active_ || sees_published())) return;
  if (has_new_times_ || static_cast<double>(now_ns() - offered_ns_) / 1e9 >= kAheadSeconds)
    after_step(machine_->propose());
}

uint64_t Adaptation::event_after(uint64_t request) const {
  const uint64_t event = machine_->next_event();
  if (mailboxes_.peers().empty() || !machine_->under_way() || event <= request) return event;
  // Poll a few times in between, so that the decision is there when its request comes.
  return request + std::max<uint64_t>(1, (event - request) / kPollsPerWindow);
}

Result<Arrival> Adaptation::arrive(uint64_t request, const std::function<Status()>& pause) {
  std::unique_lock lock(mutex_);
  poll();
  if (const auto requests = std::exchange(requests_until_times_, {})) times_expected_at_ = request + *requests;
  if (!machine_->floats()) next_k_ = propose_k(request);
  after_step(machine_->reach(request));
  Arrival arrival;
  arrival.waited = machine_->must_wait(request);
  if (arrival.waited) THESEUS_TRY(wait(lock, [&] { return !machine_->must_wait(request); }, pause));
  if (!broken_.ok()) return broken_;
  const std::unique_ptr<Decision> decision = machine_->take(request);
  if (decision != nullptr) {
    arrival.changed = install(*decision);
    if (!broken_.ok()) return broken_;
  }
  propose();
  next_event_ = event_after(request);
  if (decision != nullptr) unlock_and_flush(lock);
  return arrival;
}

// Proposes the number of requests that take kAheadSeconds. A short window predicts poorly: one large request among
// small ones would be forgotten at once. So the estimated time per request at most halves, and K at most doubles; K may
// shrink at once.
//
// An agreement begins K / 2 requests ahead. So the boundaries close in on the end of a round of trials, where K is 1.
uint32_t Adaptation::propose_k(uint64_t request) const {
  if (request <= boundary_) return next_k_;
  double most = std::min(2.0 * std::max(1u, state_.next_k), double{kLargestK});
  if (const uint64_t next = boundary_ + state_.next_k; next <= times_expected_at_) {
    most = std::clamp(static_cast<double>(times_expected_at_ - next) - 1, 1.0, most);
  }
  return static_cast<uint32_t>(std::clamp(kAheadSeconds / std::max(seconds_each(request), 1e-9), 1.0, most));
}

double Adaptation::seconds_each(uint64_t request) const {
  const double since = static_cast<double>(now_ns() - boundary_ns_) / 1e9;
  const double each = since / static_cast<double>(std::max<uint64_t>(1, request - boundary_));
  return std::max(std::min(each, kLongestRequest), seconds_each_ / 2);
}

bool Adaptation::install(const Decision& decision) {
  if (decision.changed) install_candidate(decision);
  (void)hooks_.install(installed_, decision.boundary, decision.candidate.time_us);
  seconds_each_ = seconds_each(decision.boundary);
  agreed_times_ = decision.candidate.times;
  agreed_time_us_ = decision.candidate.time_us;
  boundary_ = decision.boundary;
  boundary_ns_ = now_ns();
  state_.agreements = decision.agreement + 1;
  state_.next_k = static_cast<uint32_t>(decision.next_boundary - decision.boundary);
  state_.held_back_by = decision.held_back_by;
  if (selector_ == nullptr && !installed_.schedules.empty()) selector_ = std::make_unique<Selector>(installed_, hooks_);
  // The values of hooks can change at every agreement.
  const bool moved = selector_ != nullptr && selector_->update(installed_);
  if (decision.changed) {
    THESEUS_INFO(kLogTuning, "communicator %s: context at position %lu installed before request %lu, %zu schedules",
                 communicator_.to_string().c_str(), static_cast<unsigned long>(installed_.position),
                 static_cast<unsigned long>(decision.boundary), installed_.schedules.size());
  }
  return decision.changed || moved;
}

void Adaptation::install_candidate(const Decision& decision) {
  // A rejected candidate may precede the decided one.
  while (!candidates_.empty() && candidates_.front().snapshot.digest != decision.digest) candidates_.pop_front();
  if (candidates_.empty()) {
    broken_ = Status::internal("a context that was agreed on is gone");
    return;
  }
  Candidate next = std::move(candidates_.front());
  candidates_.pop_front();
  if (next.snapshot.segment() == installed_.segment()) {
    // All ranks could run the installed schedules, so one that is missing from the next snapshot was removed.
    for (const Schedule& schedule : installed_.schedules) {
      if (!next.schedules.contains(schedule.id)) schedules_->drop(installed_.segment(), schedule.id);
    }
  } else {
    first_number_ += static_cast<uint32_t>(installed_.replaces.size());
    selector_ = nullptr;
    if (next.snapshot.log_id != installed_.log_id) hooks_ = {};  // attribute ids last only as long as the log
  }
  installed_ = std::move(next.snapshot);
  if (next.schedules != installed_schedules_) {
    for_trial_.reset();
    published_.reset();
    for (const auto& [id, schedule] : next.schedules) {
      if (!schedule->heals()) published_.set(static_cast<size_t>(schedule->collective));
      if (is_for_trial(schedule->name)) for_trial_.set(static_cast<size_t>(schedule->collective));
    }
  }
  installed_schedules_ = std::move(next.schedules);
  state_.installed = installed_.position;
  ++state_.epoch;
}

SelectedSchedule Adaptation::select(const PolicyRequest& request, uint64_t id) {
  SelectedSchedule selected = selector_->select(request, id);
  if (selected.schedule >= 0) selected.schedule += static_cast<int32_t>(first_number_);
  return selected;
}

std::shared_ptr<const LoadedSchedule> Adaptation::schedule(uint32_t number) const {
  const auto found = installed_schedules_.find(number - first_number_);
  return found == installed_schedules_.end() ? nullptr : found->second;
}

uint32_t Adaptation::oldest_replaced(uint32_t number) const {
  return first_number_ + family_of(installed_.replaces, number - first_number_);
}

std::vector<ScheduleVerdict> Adaptation::explain(const PolicyRequest& request, uint64_t id) {
  std::vector<ScheduleVerdict> verdicts;
  if (selector_ != nullptr) verdicts = selector_->explain(request, id);
  for (ScheduleVerdict& verdict : verdicts) verdict.schedule += first_number_;
  for (const auto& [name, reason] : schedules_->refused(request.collective)) {
    verdicts.push_back({.name = name, .reason = reason});
  }
  return verdicts;
}

void Adaptation::offer_times(TrialTimes times) {
  const std::lock_guard lock(mutex_);
  has_new_times_ |= !times.empty() && times != times_;
  times_ = std::move(times);
  propose();
}

Status Adaptation::finish(const std::function<Status()>& pause) {
  std::unique_lock lock(mutex_);
  const auto over = [&] {
    return machine_->floats() ? !machine_->is_voting() : !machine_->under_way() && links_->flushed();
  };
  return wait(lock, over, pause);
}

ContextState Adaptation::state() const {
  const std::lock_guard lock(mutex_);
  return state_;
}

}  // namespace theseus
