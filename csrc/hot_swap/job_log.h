// This process's view of the job's log: one reader and one ContextLog for all communicators.
//
// The log comes from the node's agent (bootstrap/agent/agent_client.h), or from the file that THESEUS_JOB_LOG names.
// The process follows the agent to each later segment: that of a compaction, or of the new log of a job that has gained
// hosts. A segment that the agent has written anew must repeat every record read so far; else the process keeps what it
// has, and tells the agent.
#pragma once

#include <atomic>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "base/env.h"
#include "base/shared_log.h"
#include "bootstrap/event_loop.h"
#include "context/log.h"
#include "select/balance/nic_health.h"

namespace theseus {

// Is notified of new records, on the watch thread.
class JobLogListener {
 public:
  virtual ~JobLogListener() = default;
  virtual void log_grew() = 0;
};

class JobLog {
 public:
  static JobLog& instance();
  // Whether this process takes part in agreements at all (THESEUS_ADAPT).
  static bool wanted(const CommSettings& settings = {});

  // Starts reading. Idempotent.
  void start();
  void listen(std::weak_ptr<JobLogListener> listener);

  struct Progress {
    LogSegment segment;
    uint64_t position = 0;
  };
  Progress progress() const;
  // InvalidArgument: there is no log, or it has not been read that far.
  Result<Snapshot> snapshot(uint64_t position, const ScheduleSet& loaded) const;
  // The newest that has been read, which other ranks may not have yet. Never null.
  std::shared_ptr<const NicHealth> nic_health() const;
  struct NewSchedules {
    Progress progress;
    std::vector<Schedule> schedules;  // that are not removed
    uint32_t next = 0;                // the first id that is not given yet
  };
  // The schedules with ids from `first` on; all of them if the log has left `segment`.
  NewSchedules schedules_from(const LogSegment& segment, uint32_t first) const;
  // The bytes of a plan that the log names by hash. SystemError: the plan has not arrived (yet).
  Result<std::string> plan_body(uint64_t hash, uint64_t bytes) const;
  // Tells the agent that a communicator of `ranks` ranks has prepared a schedule, or why it cannot run it.
  void note_verdict(const LogSegment& segment, uint32_t schedule, int ranks, const std::string& refusal);

 private:
  JobLog() = default;
  void poll();
  // On the watch thread.
  void poll_every(EventLoop& loop, double seconds);
  // These need the mutex.
  bool read_some();
  bool open_reader();
  bool follow(std::unique_ptr<SharedLogReader> reader);
  Status read_records();
  Status take(const std::string& bytes);
  void update_nic_health();
  void tell_agent() const;

  mutable std::mutex mutex_;
  // Whether an agreement has asked since the last poll. If none has, no request is running that could switch.
  mutable std::atomic<bool> asked_ = false;
  // For the watch thread: the timer, its period, and the frequent polls that remain.
  EventLoop::TimerId timer_ = 0;
  double period_ = 0;
  int quick_polls_left_ = 0;
  bool started_ = false;
  std::string file_;  // THESEUS_JOB_LOG
  std::unique_ptr<SharedLogReader> reader_;
  std::unique_ptr<ContextLog> log_;
  uint64_t generation_ = 0;                                   // AgentClient::log_generation() of the reader
  std::vector<uint64_t> hashes_;                              // of the segment's records that were applied
  std::string problem_;                                       // why the agent's log is not followed
  std::map<std::pair<uint32_t, int>, std::string> verdicts_;  // the newest, by schedule and ranks
  std::shared_ptr<const NicHealth> nic_health_ = std::make_shared<const NicHealth>();
  std::vector<std::weak_ptr<JobLogListener>> listeners_;
};

}  // namespace theseus
