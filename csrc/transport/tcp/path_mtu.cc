#include "transport/tcp/path_mtu.h"

#include <sys/socket.h>

#include <array>
#include <map>
#include <mutex>

#include "base/clock.h"
#include "base/notice.h"
#include "base/os/per_process.h"

namespace theseus {
namespace {

constexpr std::array kMtuSteps{0, 0, 1500, 1280};  // 0: the interface's
constexpr double kMtuSearchSeconds = 30;           // a step that has led to nothing by then was due to another fault

struct MtuSearches {
  struct Search {
    int step = 0;
    bool is_proven = false;
    Deadline expiry = Deadline::never();
    int own_mtu = 0;
  };
  std::mutex mutex;
  std::map<std::string, Search> by_path;
};

MtuSearches& mtu_searches() {
  return per_process([] { return new MtuSearches; });
}

std::string black_hole_text(const std::string& path, int own_mtu) {
  return "the path from " + path + " passes small packets, but seems to drop those of this host's MTU of " +
         std::to_string(own_mtu) + " bytes";
}

}  // namespace

PathMtu::PathMtu(const Address& local, const Address& remote)
    : path_((local.valid() ? local.ip_string() : "this host") + " to " + remote.ip_string()),
      header_bytes_(remote.family() == AF_INET ? 40 : 60) {
  const std::lock_guard lock(mtu_searches().mutex);
  auto& searches = mtu_searches().by_path;
  const auto found = searches.find(path_);
  if (found == searches.end()) return;
  is_proven_ = found->second.is_proven;
  if (is_proven_ || !found->second.expiry.expired()) {
    step_ = found->second.step;
  } else {
    searches.erase(found);
  }
}

int PathMtu::segment_bytes() const { return kMtuSteps[step_] == 0 ? 0 : kMtuSteps[step_] - header_bytes_; }

void PathMtu::on_delivery() {
  is_proven_ = true;
  std::unique_lock lock(mtu_searches().mutex);
  MtuSearches::Search& search = mtu_searches().by_path[path_];
  if (search.step != step_) return;
  search.is_proven = true;
  const int own_mtu = search.own_mtu;
  lock.unlock();
  static std::once_flag warned;
  std::call_once(warned, warn_user,
                 black_hole_text(path_, own_mtu) + "; the job goes on with packets of " +
                     std::to_string(kMtuSteps[step_]) + ", the likely MTU. Give the hosts and switches the same one");
}

void PathMtu::on_black_hole(int own_mtu) const {
  const std::lock_guard lock(mtu_searches().mutex);
  MtuSearches::Search& search = mtu_searches().by_path[path_];
  if (search.step != step_) return;  // another connection has moved it on
  int next = step_ + 1;
  while (next < std::ssize(kMtuSteps) && kMtuSteps[next] >= own_mtu) ++next;
  if (next == std::ssize(kMtuSteps)) warn_of_black_hole(own_mtu);
  search = {next < std::ssize(kMtuSteps) ? next : 0, false, Deadline::after(kMtuSearchSeconds), own_mtu};
}

void PathMtu::warn_of_black_hole(int own_mtu) const {
  const int failed = kMtuSteps[step_] == 0 ? own_mtu : kMtuSteps[step_];
  static std::once_flag warned;
  std::call_once(warned, warn_user,
                 black_hole_text(path_, own_mtu) + "; unless it has just gone down, its likely MTU is " +
                     (failed > 1500 ? "1500" : "below " + std::to_string(failed)) +
                     ". Give the hosts and switches the same one");
}

}  // namespace theseus
