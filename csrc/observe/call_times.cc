#include "observe/call_times.h"

#include <mutex>
#include <vector>

#include "base/clock.h"
#include "base/os/per_process.h"
#include "base/wire.h"
#include "bootstrap/agent/agent_client.h"
#include "bootstrap/process_server.h"

namespace theseus {

constinit std::atomic<int> room_for_call_times{0};

namespace {

constexpr uint32_t kCallTimesVersion = 2;
constexpr uint32_t kCallTimesKind = 3;
constexpr double kCallTimesSeconds = 0.25;
constexpr int kCallsInReport = 1024;

class CallTimes {
 public:
  CallTimes() {
    const Result<ProcessServer*> server = ProcessServer::get();
    if (!server.ok()) return;
    calls_.reserve(kCallsInReport + 1);
    room_for_call_times = kCallsInReport;
    (*server)->loop().add_timer(kCallTimesSeconds, [this] { report(); });
  }

  void add(std::span<const TimedCall> calls) {
    const std::lock_guard lock(mutex_);
    calls_.insert(calls_.end(), calls.begin(), calls.end());
    room_for_call_times -= static_cast<int>(calls.size());
  }

 private:
  void report() {
    std::unique_lock lock(mutex_);
    if (calls_.empty()) return;
    if (room_for_call_times.exchange(kCallsInReport) <= 0) calls_.push_back({.end_ns = now_ns(), .is_missing = true});
    WireWriter out;
    out.number(kCallTimesVersion).number(kCallTimesKind);
    out.raw({reinterpret_cast<const char*>(calls_.data()), calls_.size() * sizeof(TimedCall)});
    calls_.clear();
    lock.unlock();
    AgentClient::instance().report(out.take());
  }

  std::mutex mutex_;
  std::vector<TimedCall> calls_;
};

CallTimes& own_call_times() {
  return per_process([] { return new CallTimes; });
}

}  // namespace

void start_call_times() { own_call_times(); }

void add_call_times(std::span<const TimedCall> calls) {
  if (times_calls() && !calls.empty()) own_call_times().add(calls);
}

}  // namespace theseus
