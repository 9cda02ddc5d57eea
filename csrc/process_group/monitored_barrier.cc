#include "process_group/monitored_barrier.h"

#include <cmath>

#include "base/os/interrupt.h"

namespace theseus::pg {
namespace {

constexpr size_t kLongestVerdict = 4096;

class Barrier {
 public:
  Barrier(Messenger& messenger, std::shared_ptr<Callbacks> callbacks, int tag, double seconds)
      : messenger_(messenger), callbacks_(std::move(callbacks)), tag_(tag), seconds_(seconds) {}
  ~Barrier() { messenger_.cancel_receives(tag_); }
  Barrier(const Barrier&) = delete;
  Barrier& operator=(const Barrier&) = delete;

  Status watch(bool wait_all_ranks) {
    std::vector<std::shared_ptr<Request>> reports;
    for (int rank = 1; rank < messenger_.size(); ++rank) reports.push_back(post(false, rank, nullptr));
    const Deadline deadline = Deadline::after(seconds_);
    std::string missing;
    std::string causes;
    for (int rank = 1; rank < messenger_.size() && (wait_all_ranks || missing.empty()); ++rank) {
      const Status status = reports[rank - 1]->wait_for_end(deadline);
      if (was_interrupted()) return status;
      if (status.ok()) continue;
      missing += (missing.empty() ? "" : ", ") + std::to_string(rank);
      if (status.code() != Code::Timeout) causes += "; " + with_gloo_phrase(status);
    }
    auto verdict = std::make_shared<std::string>();
    if (!missing.empty()) {
      *verdict = (wait_all_ranks ? "Ranks " : "Rank ") + missing + " failed to pass monitoredBarrier in " +
                 std::to_string(std::llround(seconds_ * 1000)) + " ms" + causes;
      verdict->resize(std::min(verdict->size(), kLongestVerdict));
    }
    std::vector<std::shared_ptr<Request>> told;
    for (int rank = 1; rank < messenger_.size(); ++rank) told.push_back(post(true, rank, verdict));
    if (!verdict->empty()) return Status::remote("[Rank 0]: " + *verdict);
    // So that the others pass even if this process ends at once.
    const Deadline sent = Deadline::after(seconds_);
    for (const std::shared_ptr<Request>& request : told) THESEUS_TRY(request->wait_for_end(sent));
    return {};
  }

  Status report(double group_timeout) {
    const auto verdict = std::make_shared<std::string>(kLongestVerdict, '\0');
    post(true, 0, nullptr);
    // As with gloo, the limit is rank 0's, which may itself arrive as late as the group's timeout allows.
    const double limit = group_timeout < 0 || seconds_ < 0 ? -1 : group_timeout + seconds_;
    const Status status = post(false, 0, verdict)->wait_for_end(Deadline::after(limit));
    if (status.ok() && verdict->front() == '\0') return {};
    const std::string cause = status.ok()                      ? "rank 0 reports: " + std::string(verdict->c_str())
                              : status.code() == Code::Timeout ? "rank 0 did not answer in time"
                                                               : with_gloo_phrase(status);
    return Status::remote("Rank " + std::to_string(messenger_.rank()) +
                          " successfully reached monitoredBarrier, but received errors while waiting for send/recv "
                          "from rank 0. Please check rank 0 logs for faulty rank. Cause: " +
                          cause);
  }

 private:
  // The request owns `text`, as it may outlive this barrier.
  std::shared_ptr<Request> post(bool sends, int peer, const std::shared_ptr<std::string>& text) {
    Call call;
    call.owner = text;
    auto request = std::make_shared<Request>("monitored_barrier", call, Job(), callbacks_);
    auto* data = text == nullptr ? nullptr : reinterpret_cast<std::byte*>(text->data());
    messenger_.post({sends, peer, tag_, data, text == nullptr ? 0 : text->size(), type_name_of("uint8"), request});
    return request;
  }

  Messenger& messenger_;
  const std::shared_ptr<Callbacks> callbacks_;
  const int tag_;
  const double seconds_;
};

}  // namespace

Status MonitoredBarriers::pass(Messenger& messenger, const std::shared_ptr<Callbacks>& callbacks, double seconds,
                               bool wait_all_ranks) {
  if (seconds == 0) {
    return Status::timeout("Rank " + std::to_string(messenger.rank()) + " timed out in monitoredBarrier after 0 ms");
  }
  // A tag for each barrier, so that a report that came too late does not count for the next.
  Barrier barrier(messenger, callbacks, -1 - passed_++, seconds);
  return messenger.rank() == 0 ? barrier.watch(wait_all_ranks) : barrier.report(messenger.timeout());
}

}  // namespace theseus::pg
