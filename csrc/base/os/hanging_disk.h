// Access to files that a job can do without.
#pragma once

#include <chrono>
#include <future>
#include <optional>
#include <thread>

#include "base/os/thread.h"

namespace theseus {

// A file system may hang, so `work` runs on a thread that can be left behind. It must own all that it uses.
template <class Work>
auto unless_disk_hangs(const Work& work, std::chrono::milliseconds patience = std::chrono::seconds(30))
    -> std::optional<decltype(work())> {
  std::packaged_task<decltype(work())()> task([work] {
    become_library_thread("theseus-file");
    return work();
  });
  auto done = task.get_future();
  std::thread(std::move(task)).detach();
  if (done.wait_for(patience) != std::future_status::ready) return std::nullopt;
  return done.get();
}

}  // namespace theseus
