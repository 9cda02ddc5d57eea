#include "hot_swap/job_log.h"

#include <algorithm>
#include <cinttypes>
#include <cstdio>

#include "base/env.h"
#include "base/hash.h"
#include "base/log.h"
#include "base/notice.h"
#include "base/os/per_process.h"
#include "base/wire.h"
#include "bootstrap/agent/agent_client.h"
#include "bootstrap/agent/agent_start.h"
#include "bootstrap/process_server.h"
#include "hot_swap/poll_pace.h"

namespace theseus {
namespace {

constexpr int kQuickPolls = 400;  // frequent polls after an agreement
constexpr size_t kMaxVerdicts = 512;
constexpr size_t kLongestRefusal = 500;

}  // namespace

JobLog& JobLog::instance() {
  return per_process([] { return new JobLog; });
}

bool JobLog::wanted(const CommSettings& settings) {
  if (settings.adapt() != "auto") return settings.adapt() == "on";
  return settings.tune() == "on" || !settings.job_log().empty() || !agent_command().empty();
}

void JobLog::start() {
  {
    const std::lock_guard lock(mutex_);
    if (started_) return;
    started_ = true;
    file_ = settings::job_log();
  }
  Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return;
  poll();
  EventLoop& loop = (*server)->loop();
  loop.post([this, &loop] { poll_every(loop, PollPace::seconds(/*has_requests=*/false)); });
}

void JobLog::poll_every(EventLoop& loop, double seconds) {
  period_ = seconds;
  timer_ = loop.add_timer(seconds, [this, &loop] {
    poll();
    quick_polls_left_ =
        asked_.exchange(false, std::memory_order_relaxed) ? kQuickPolls : std::max(0, quick_polls_left_ - 1);
    const double wanted = PollPace::seconds(quick_polls_left_ > 0);
    if (wanted == period_) return;
    loop.remove_timer(timer_);
    poll_every(loop, wanted);
  });
}

void JobLog::listen(std::weak_ptr<JobLogListener> listener) {
  const std::lock_guard lock(mutex_);
  std::erase_if(listeners_, [](const auto& known) { return known.expired(); });
  listeners_.push_back(std::move(listener));
}

void JobLog::poll() {
  std::vector<std::weak_ptr<JobLogListener>> listeners;
  {
    const std::lock_guard lock(mutex_);
    if (!read_some()) return;
    update_nic_health();
    listeners = listeners_;
  }
  for (const auto& weak : listeners) {
    if (const auto listener = weak.lock()) listener->log_grew();
  }
}

// Returns whether another segment has begun.
bool JobLog::open_reader() {
  if (file_.empty()) {
    const uint64_t generation = AgentClient::instance().log_generation();
    if (generation == generation_) return false;
    std::unique_ptr<SharedLogReader> reader = AgentClient::instance().open_log();
    if (reader == nullptr) return false;
    generation_ = generation;
    return follow(std::move(reader));
  }
  if (log_ != nullptr) return false;
  Result<std::unique_ptr<SharedLogReader>> opened = SharedLogReader::open(file_);
  if (opened.ok()) return follow(std::move(*opened));
  if (problem_.empty()) {  // reported once: the log may still appear, and is retried
    problem_ = opened.status().message();
    warn_of_setting("THESEUS_JOB_LOG=" + file_ + ": " + problem_ +
                    "; until it can be read, schedules stay as built in");
  }
  return false;
}

bool JobLog::follow(std::unique_ptr<SharedLogReader> reader) {
  const LogSegment segment{reader->log_id(), reader->first()};
  const bool same_log = log_ != nullptr && log_->id() == segment.log_id;
  // A restarted agent may pass through a segment that this process has left.
  if (same_log && segment.first < log_->segment().first) return false;
  const bool begins = log_ == nullptr || log_->segment() != segment;
  problem_.clear();
  reader_ = std::move(reader);
  if (begins && same_log && segment.first < log_->position()) {
    problem_ = "the agents have compacted a log that lacks records which the ranks have read";
    reader_ = nullptr;
  } else if (begins) {
    log_ = std::make_unique<ContextLog>(segment.log_id, segment.first);
    hashes_.clear();
    verdicts_.clear();
  }
  tell_agent();
  return begins;
}

Status JobLog::take(const std::string& bytes) {
  const uint64_t hash = hash_bytes(bytes.data(), bytes.size());
  if (const uint64_t index = reader_->position() - reader_->first() - 1; index < hashes_.size()) {
    return hash == hashes_[index] ? Status() : Status::usage("it was rewritten with different records");
  }
  Result<Record> record = decode_record(bytes);
  THESEUS_TRY(record.ok() ? log_->apply(*record) : record.status());
  hashes_.push_back(hash);
  return {};
}

Status JobLog::read_records() {
  for (std::string bytes;;) {
    const Result<bool> next = reader_->next(bytes);
    if (!next.ok() || !*next) return next.status();
    THESEUS_TRY(take(bytes));
  }
}

void JobLog::update_nic_health() {
  const Attribute* health = log_->find_attribute(kHealthAttribute);
  const Attribute* ids = log_->find_attribute(kNicIdsAttribute);
  nic_health_ = health == nullptr || ids == nullptr ? std::make_shared<const NicHealth>()
                                                    : std::make_shared<const NicHealth>(health->values, ids->values);
}

std::shared_ptr<const NicHealth> JobLog::nic_health() const {
  const std::lock_guard lock(mutex_);
  return nic_health_;
}

// Returns whether the log has changed. A new segment is read under the same lock that begins it, so no agreement sees a
// part of the records that restate the old one.
bool JobLog::read_some() {
  const bool begun = open_reader();
  if (reader_ == nullptr || reader_->count() == reader_->position()) return begun;
  const uint64_t before = log_->position();
  if (const Status status = read_records(); !status.ok()) {
    // This process would interpret later records differently from others, so it keeps what it has.
    problem_ =
        "the job's log cannot be read beyond record " + std::to_string(log_->position()) + ": " + status.message();
    THESEUS_WARN("%s; the context stays as it is", problem_.c_str());
    reader_ = nullptr;
  }
  tell_agent();
  return begun || log_->position() > before;
}

void JobLog::note_verdict(const LogSegment& segment, uint32_t schedule, int ranks, const std::string& refusal) {
  const std::lock_guard lock(mutex_);
  if (log_ == nullptr || log_->segment() != segment) return;
  // Among communicators of one size, one that can run the schedule wins.
  std::string& kept = verdicts_.try_emplace({schedule, ranks}, refusal.substr(0, kLongestRefusal)).first->second;
  if (refusal.empty()) kept.clear();
  if (verdicts_.size() > kMaxVerdicts) verdicts_.erase(verdicts_.begin());
  tell_agent();
}

// The payload of STANDING, as theseus_py/agent/ipc/standing.py reads it.
void JobLog::tell_agent() const {
  if (!file_.empty() || log_ == nullptr) return;
  WireWriter out;
  out.number(log_->position()).text(problem_).number(static_cast<uint32_t>(verdicts_.size()));
  for (const auto& [key, refusal] : verdicts_)
    out.number(key.first).number(static_cast<uint32_t>(key.second)).text(refusal);
  AgentClient::instance().set_standing(out.take());
}

JobLog::Progress JobLog::progress() const {
  asked_.store(true, std::memory_order_relaxed);
  const std::lock_guard lock(mutex_);
  return log_ == nullptr ? Progress{} : Progress{log_->segment(), log_->position()};
}

Result<Snapshot> JobLog::snapshot(uint64_t position, const ScheduleSet& loaded) const {
  const std::lock_guard lock(mutex_);
  if (log_ == nullptr) return Status::argument("there is no job log here yet");
  return log_->snapshot(position, loaded);
}

JobLog::NewSchedules JobLog::schedules_from(const LogSegment& segment, uint32_t first) const {
  const std::lock_guard lock(mutex_);
  if (log_ == nullptr) return {};
  NewSchedules found{{log_->segment(), log_->position()}, {}, log_->schedules()};
  for (uint32_t id = segment == log_->segment() ? first : 0; id < found.next; ++id) {
    if (!log_->removed(id, log_->position())) found.schedules.push_back(*log_->schedule(id));
  }
  return found;
}

Result<std::string> JobLog::plan_body(uint64_t hash, uint64_t bytes) const {
  char name[32];
  std::snprintf(name, sizeof name, "%016" PRIx64, hash);
  const std::string folder = file_.empty() ? AgentClient::instance().body_folder() : file_ + ".bodies";
  const std::string path = folder + "/" + name;
  std::FILE* file = std::fopen(path.c_str(), "rbe");
  if (file == nullptr) return Status::system("the plan " + std::string(name) + " has not arrived on this host");
  std::string body(bytes + 1, '\0');  // one more, to notice a longer file
  body.resize(std::fread(body.data(), 1, body.size(), file));
  std::fclose(file);
  if (body.size() != bytes || hash_bytes(body.data(), body.size()) != hash) {
    return Status::system("the plan " + std::string(name) + " on this host does not match the hash in the job's log");
  }
  return body;
}

}  // namespace theseus
