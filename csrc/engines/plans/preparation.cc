#include "engines/plans/preparation.h"

#include <mutex>

#include "base/log.h"
#include "base/notice.h"

namespace theseus {

void warn_of_preparation(int rank, const Variant& variant, const Status& failure) {
  const std::string message = "rank " + std::to_string(rank) + " cannot prepare the plan '" + label_of(variant) +
                              "', so the job goes on without it: " + failure.message();
  THESEUS_INFO(kLogTuning, "%s", message.c_str());
  if (failure.code() == Code::RemoteError) return;
  static std::once_flag warned;  // a full GPU refuses every trial
  std::call_once(warned, warn_user, message);
}

}  // namespace theseus
