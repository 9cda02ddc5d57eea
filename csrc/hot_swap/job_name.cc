#include "hot_swap/job_name.h"

#include <mutex>
#include <tuple>

#include "base/os/per_process.h"

namespace theseus {
namespace {

struct OwnJobName {
  std::mutex mutex;
  JobName name;
};

OwnJobName& own_job_name() {
  return per_process([] { return new OwnJobName; });
}

}  // namespace

JobName job_name_of_process() {
  const std::lock_guard lock(own_job_name().mutex);
  return own_job_name().name;
}

void assume_job_name(const JobName& name) {
  const std::lock_guard lock(own_job_name().mutex);
  if (own_job_name().name.text.empty()) own_job_name().name = name;
}

JobName merge_job_name(const JobName& name) {
  const auto key = [](const JobName& each) { return std::tie(each.generated, each.since_ns, each.text); };
  const std::lock_guard lock(own_job_name().mutex);
  JobName& own = own_job_name().name;
  if (!name.text.empty() && (own.text.empty() || key(name) < key(own))) own = name;
  return own;
}

}  // namespace theseus
