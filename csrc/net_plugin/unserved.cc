#include "net_plugin/unserved.h"

#include <climits>
#include <fstream>
#include <mutex>
#include <set>

#include "base/env.h"
#include "base/notice.h"
#include "drivers/nccl/launcher_rank.h"
#include "drivers/nccl/plugin_library.h"
#include "drivers/verbs/port.h"
#include "ranks/priority/coflow.h"

namespace theseus::nccl_net {
namespace {

struct UnservedSetting {
  const char* name;
  long least;  // the values from this one on ask for the feature
  const char* feature;
};
constexpr long kAnyText = LONG_MIN;

constexpr UnservedSetting kUnservedOverRdma[] = {
    {"NCCL_IB_OOO_RQ", 1, "out-of-order receive queues"},
    {"NCCL_IB_SUBNET_AWARE_ROUTING", 1, "NCCL's choice of ports by subnet"},
    {"NCCL_IB_PKEY_VALUE", 0, "partition keys by value"},
    {"NCCL_IB_RAIL_POLICY", kAnyText, "rail policies"},
    {"NCCL_IB_SORT_MERGE_NICS", 1, "sorting of fused ports"},
    {"NCCL_IB_EVENT_BASED_LB", 1, "load balancing by port events"},
    {"NCCL_IB_WQE_LATENCY_THRESHOLD_NS", 1, "reports of slow work requests"},
};
constexpr UnservedSetting kUnservedWithoutFailover[] = {
    {"NCCL_IB_RESILIENCY_PORT_FAILOVER", 1, "port failover under THESEUS_FAILOVER=0"},
};
constexpr UnservedSetting kUnservedOverTcp[] = {
    {"NCCL_SOCKET_NTHREADS", 2, "several threads for a connection"},
    {"NCCL_NSOCKS_PERTHREAD", 2, "several sockets for a connection"},
    {"NCCL_SOCKET_RCVBUF", 1, "fixed socket buffers"},
    {"NCCL_SOCKET_SNDBUF", 1, "fixed socket buffers"},
};

std::string first_asked_for(std::span<const UnservedSetting> table) {
  for (const auto& [name, least, feature] : table) {
    if (nccl::setting_of_nccl(name).empty() || number_of_nccl(name, kAnyText) < least) continue;
    return std::string(feature) + " (" + name + " is set)";
  }
  return "";
}

bool has_data_direct(const verbs::Port& port) {
  if (settings::ib_data_direct() == 0 || !port.takes_dmabuf()) return false;
  // libibverbs has loaded this provider if a device needs it.
  const nccl::OpenLibrary mlx5(dlopen("libmlx5.so.1", RTLD_NOW | RTLD_NOLOAD));
  if (mlx5 == nullptr) return false;
  const auto is_mlx5 = reinterpret_cast<bool (*)(void*)>(dlsym(mlx5.get(), "mlx5dv_is_supported"));
  const auto find_path =
      reinterpret_cast<int (*)(void*, char*, size_t)>(dlsym(mlx5.get(), "mlx5dv_get_data_direct_sysfs_path"));
  char path[PATH_MAX];
  return is_mlx5 != nullptr && find_path != nullptr && is_mlx5(port.context()->device) &&
         find_path(port.context(), path, sizeof path) == 0;
}

// Routers between InfiniBand subnets forward by a floating LID, which is in bytes 4 and 5 of a GID.
bool has_floating_lid(const verbs::Port& port) {
  const Result<verbs::PortAddress> address = port.address();
  if (!address.ok() || address->ethernet) return false;
  const auto index = static_cast<int>(number_of_nccl("NCCL_IB_ROUTABLE_FLID_GID_INDEX", 1));
  alignas(8) verbs::Gid gid{};
  return verbs::library()->query_gid(port.context(), static_cast<uint8_t>(port.number()), index, &gid) == 0 &&
         (gid[4] != 0 || gid[5] != 0);
}

std::string unserved_in_release(const Devices& devices, int release) {
  // Version 8 of the interface cannot fuse.
  for (int device = 0; release < 22600 && settings::ib_merge_nics() && device < devices.count(); ++device) {
    if ((*devices.at(device))->port > 1)
      return "fused ports, which need NCCL 2.26 or newer, so NCCL's rings may differ";
  }
  return "";
}

}  // namespace

long number_of_nccl(const char* name, long otherwise) {
  const std::string text = nccl::setting_of_nccl(name);
  char* end = nullptr;
  const long number = std::strtol(text.c_str(), &end, 0);
  return end == text.c_str() ? otherwise : number;
}

std::string unserved_by_ports(const Process& process) {
  for (const Attachment& nic : process.self.rdma.ports) {
    const verbs::Port& port = *verbs::port_named(nic.name);
    if (has_data_direct(port)) return "Data Direct (" + nic.name + " has it, and NCCL_IB_DATA_DIRECT is not 0)";
    if (has_floating_lid(port)) return "routing between InfiniBand subnets (" + nic.name + " has a floating LID)";
  }
  return "";
}

std::string unserved_feature(const Process& process) {
  // Not by uses_rdma(), so that a host whose ports are down chooses as the others do.
  const bool rdma = process.self.rdma.expected;
  if (process.uses_rdma() && nccl::is_word(nccl::setting_of_nccl("NCCL_NET"), "Socket")) {
    return "TCP between hosts that have RDMA (NCCL_NET is Socket, and NCCL_IB_DISABLE is not 1)";
  }
  std::string found = rdma ? first_asked_for(kUnservedOverRdma) : first_asked_for(kUnservedOverTcp);
  if (found.empty() && rdma && !settings::failover()) found = first_asked_for(kUnservedWithoutFailover);
  return found.empty() ? unserved_by_ports(process) : found;
}

std::string minor_unserved_feature(const Process& process, const Devices& devices, int release) {
  if (process.uses_rdma()) return unserved_in_release(devices, release);
  if (process.self.rdma.expected) return first_asked_for(kUnservedOverTcp);
  if (!nccl::setting_of_nccl("NCCL_SOCKET_NTHREADS").empty()) return "";
  for (const Attachment& nic : process.self.attachments) {
    std::string vendor;
    std::ifstream("/sys/class/net/" + nic.name + "/device/vendor") >> vendor;
    if (vendor == "0x1d0f" || vendor == "0x1ae0") {
      return "the several sockets for a connection that NCCL opens on the NICs of AWS and Google Cloud";
    }
  }
  return "";
}

// Later releases start their own, whatever the net plugin is.
bool hides_gin(const Process& process, int release) {
  return process.uses_rdma() && release >= 22807 && release < 22907;
}

void warn_job_once(const std::string& line) {
  if (nccl::is_first_rank_of_launcher()) warn_process_once(line);
}

void warn_process_once(const std::string& line) {
  static auto& mutex = *new std::mutex;
  static auto& said = *new std::set<std::string>;
  const std::lock_guard lock(mutex);
  if (said.insert(line).second) warn_user(line);
}

void warn_of_lost_priorities(const std::string& plugin) {
  static std::atomic<bool> has_warned{false};
  if (has_warned || (!coflows_in_use() && !job_has_level()) || has_warned.exchange(true)) return;
  warn_user("the net plugin applies neither Hermod's tags nor LEVELLER's level, because the site's plugin " + plugin +
            " carries the data; NCCL_NET=Theseus replaces it");
}

}  // namespace theseus::nccl_net
