#include "bootstrap/control/outage_notice.h"

#include <set>
#include <utility>

#include "base/notice.h"
#include "base/os/per_process.h"

namespace theseus {
namespace {

struct Outages {
  std::multiset<int> sizes;  // of the communicators
  int open = 0;
};

Outages& outages() {
  return per_process([] { return new Outages; });
}

}  // namespace

void OutageNotice::count_communicator(int ranks, bool begins) {
  if (begins) {
    outages().sizes.insert(ranks);
  } else {
    outages().sizes.extract(ranks);
  }
}

void OutageNotice::update(const std::string& trouble) {
  if (is_open_ && trouble.empty()) {
    drop();
    if (outages().open == 0) tell_user("the control connections are back, and adaptation resumes");
  } else if (!is_open_ && !trouble.empty() && outages().sizes.upper_bound(ranks_) == outages().sizes.end()) {
    is_open_ = true;
    if (outages().open++ == 0) warn_user("adaptation is paused, and calls on NCCL go on: " + trouble);
  }
}

void OutageNotice::drop() {
  if (std::exchange(is_open_, false)) --outages().open;
}

}  // namespace theseus
