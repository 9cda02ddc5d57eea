#include "ranks/joins.h"

#include <chrono>
#include <future>
#include <system_error>

#include "base/os/interrupt.h"

namespace theseus {

Status run_joins(const std::vector<Join>& joins, const std::function<Status()>& check) {
  std::vector<std::future<Status>> results;
  results.reserve(joins.size());
  Status cancelled;
  try {
    for (const Join& join : joins) results.push_back(std::async(std::launch::async, join.run));
  } catch (const std::system_error& error) {
    cancelled = Status::from_errno("cannot start a thread to join the communicator (see ulimit -u and -v)",
                                   error.code().value());
  }
  for (const std::future<Status>& result : results) {
    while (cancelled.ok() &&
           result.wait_for(std::chrono::milliseconds(kInterruptPollMs)) != std::future_status::ready) {
      cancelled = poll_interrupt() ? interrupted_status() : check ? check() : Status();
    }
  }
  if (!cancelled.ok()) {
    for (const Join& join : joins) {
      join.state->abort();
      join.state->set_failure(cancelled);
    }
  }
  Status first = cancelled;
  for (std::future<Status>& result : results) {
    if (Status status = result.get(); first.ok()) first = std::move(status);
  }
  return first;
}

}  // namespace theseus
