#include "profiler/socket_meter.h"

#include <linux/sockios.h>
#include <linux/tcp.h>
#include <netinet/in.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/stat.h>

#include <algorithm>
#include <cstddef>
#include <cstdlib>
#include <filesystem>
#include <utility>

#include "base/clock.h"
#include "base/os/fork.h"
#include "profiler/own_rails.h"
#include "ranks/known_hosts.h"

namespace theseus::profiler {
namespace {

// A receiver may delay the acknowledgement of so many segments, which says nothing about the network.
constexpr uint64_t kDelayedSegments = 2;
constexpr uint64_t kPortionBytes = 16 << 10;
constexpr uint64_t kDeadAfterNs = 1'500'000'000;  // a flow that needs longer for a portion is passed on at once

std::optional<SocketSample> sample_socket(int descriptor) {
  tcp_info info{};
  socklen_t length = sizeof info;
  if (getsockopt(descriptor, IPPROTO_TCP, TCP_INFO, &info, &length) != 0 ||
      length < offsetof(tcp_info, tcpi_busy_time) + sizeof info.tcpi_busy_time) {
    return std::nullopt;
  }
  int queued = 0;
  if (info.tcpi_unacked > 0 || info.tcpi_notsent_bytes > 0) ioctl(descriptor, SIOCOUTQ, &queued);
  // Unanswered window probes mean that the network is at fault, not the receiver.
  const bool receiver_full = info.tcpi_unacked == 0 && info.tcpi_notsent_bytes > 0 && info.tcpi_probes <= 1;
  return SocketSample{.time_ns = now_ns(),
                      .acknowledged = info.tcpi_bytes_acked,
                      .received = info.tcpi_bytes_received,
                      .busy_ns = info.tcpi_busy_time * 1000,
                      .queued = static_cast<uint64_t>(queued),
                      .segment_bytes = info.tcpi_snd_mss,
                      .receiver_full = receiver_full};
}

// `ask`: getsockname or getpeername.
std::optional<KnownNic> nic_at_end(int descriptor, int (*ask)(int, sockaddr*, socklen_t*)) {
  sockaddr_storage storage{};
  socklen_t length = sizeof storage;
  auto* const raw = reinterpret_cast<sockaddr*>(&storage);
  if (ask(descriptor, raw, &length) != 0 || (raw->sa_family != AF_INET && raw->sa_family != AF_INET6)) return {};
  const Address address = Address::from_sockaddr(raw);
  return address.is_loopback() ? std::nullopt : nic_with_address(address);
}

// Null if the connection does not lead from a rail to another host of the job.
FlowCounters* flow_of_socket(int descriptor, const std::vector<RailDescription>& rails) {
  const std::optional<KnownNic> there = nic_at_end(descriptor, getpeername);
  const std::optional<KnownNic> here = there ? nic_at_end(descriptor, getsockname) : std::nullopt;
  if (!there || !here || here->host == there->host) return nullptr;
  const auto rail = std::ranges::find(rails, here->id, &RailDescription::nic);
  if (rail == rails.end()) return nullptr;
  return &flow_counters(there->host->identity, static_cast<int>(rail - rails.begin()), there->host->name, there->id);
}

}  // namespace

uint64_t backlog_between(const SocketSample& before, const SocketSample& after) {
  if (before.receiver_full || after.receiver_full) return 0;
  if (std::max(before.queued, after.queued) <= kDelayedSegments * after.segment_bytes) return 0;
  const uint64_t elapsed = after.time_ns - before.time_ns;
  const bool never_drained = after.acknowledged < before.acknowledged + before.queued;
  return never_drained ? elapsed : std::min(elapsed, after.busy_ns - std::min(after.busy_ns, before.busy_ns));
}

void BacklogPortions::add(FlowCounters& flow, uint64_t now, uint64_t bytes, uint64_t backlog_ns) {
  bytes_ += bytes;
  backlog_ns_ += backlog_ns;
  portion_bytes_ += bytes;
  portion_ns_ += backlog_ns;
  if (portion_bytes_ < kPortionBytes && portion_ns_ < kDeadAfterNs) return;
  if (portion_bytes_ >= kPortionBytes) portion_bytes_ = portion_ns_ = 0;
  flow.backlogged_bytes += std::exchange(bytes_, 0);
  flow.add_backlog(now - std::exchange(backlog_ns_, 0), now);
}

void SocketMeter::scan() {
  const std::vector<RailDescription> rails = own_rails();
  std::map<int, Connection> found;
  std::error_code error;
  for (std::filesystem::directory_iterator entry("/proc/self/fd", error), end; !error && entry != end;
       entry.increment(error)) {
    const auto descriptor = static_cast<int>(std::strtol(entry->path().filename().c_str(), nullptr, 10));
    struct stat file{};
    if (is_registered_descriptor(descriptor) || fstat(descriptor, &file) != 0 || !S_ISSOCK(file.st_mode)) continue;
    if (const auto known = connections_.find(descriptor);
        known != connections_.end() && known->second.inode == file.st_ino) {
      found.insert(*known);
    } else if (FlowCounters* const flow = flow_of_socket(descriptor, rails)) {
      if (const auto first = sample_socket(descriptor)) found.try_emplace(descriptor, file.st_ino, flow, *first);
    }
  }
  connections_ = std::move(found);
}

void SocketMeter::sample() {
  std::map<FlowCounters*, std::pair<uint64_t, uint64_t>>
      backlogs;  // the bytes of all connections, and the longest time
  for (auto& [descriptor, connection] : connections_) {
    auto& [inode, flow, last, was_idle] = connection;
    const std::optional<SocketSample> next = sample_socket(descriptor);
    // Counters that fall are those of another connection, which has got the descriptor.
    if (!next || next->acknowledged < last.acknowledged || next->received < last.received) continue;
    const uint64_t bytes = next->acknowledged - last.acknowledged;
    moved_ += bytes + next->received - last.received;
    flow->bytes += bytes;
    flow->acknowledged += bytes;
    // After a pause, a shaper lets a burst through.
    if (const uint64_t backlog = was_idle ? 0 : backlog_between(last, *next); backlog > 0) {
      backlogs[flow].first += bytes;
      backlogs[flow].second = std::max(backlogs[flow].second, backlog);
      backlogged_at_ = next->time_ns;
    }
    was_idle = bytes == 0 && next->queued == 0;
    last = *next;
  }
  for (const auto& [flow, backlog] : backlogs)
    portions_[flow].add(*flow, backlogged_at_, backlog.first, backlog.second);
}

}  // namespace theseus::profiler
