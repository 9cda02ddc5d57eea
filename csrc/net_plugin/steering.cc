#include "net_plugin/steering.h"

#include <filesystem>
#include <numeric>
#include <set>

#include "base/env.h"
#include "bootstrap/rdma.h"
#include "drivers/nccl/net_plugin.h"
#include "drivers/nccl/plugin_library.h"
#include "drivers/verbs/port.h"
#include "net_plugin/host_records.h"
#include "net_plugin/site/library.h"
#include "net_plugin/tables.h"
#include "net_plugin/unserved.h"

namespace theseus::nccl_net {
namespace {

#ifdef __aarch64__
constexpr bool kMayHaveC2c = true;
#else
constexpr bool kMayHaveC2c = false;
#endif

// Of any kind, since a site's plugin may use those that we cannot.
std::string rdma_devices() {
  std::set<std::string> names;
  std::error_code none;
  for (const char* folder : {"/sys/class/infiniband", "/dev/infiniband"}) {
    for (const auto& entry : std::filesystem::directory_iterator(folder, none)) names.insert(entry.path());
  }
  return std::accumulate(names.begin(), names.end(), std::string());
}

// The name and the size of the file that has this address.
std::string file_at(const void* address) {
  Dl_info found{};
  if (dladdr(address, &found) == 0) return "";
  std::error_code none;
  const std::filesystem::path path = std::filesystem::canonical(found.dli_fname, none);
  return path.string() + " " + std::to_string(std::filesystem::file_size(path, none));
}

// NCCL passes over a plugin that has only newer versions of the net interface.
int newest_interface_of(int release) {
  constexpr std::pair<int, int> kVersionBefore[] = {{22400, 8}, {22600, 9}, {22800, 10}, {23000, 11}};
  for (const auto& [next_release, version] : kVersionBefore) {
    if (release < next_release) return version;
  }
  return kNewestExportedVersion;
}

Result<nccl::NetSurvey> survey_own_transport(const Process& process, const std::string& named, int release) {
  const RdmaOffer& rdma = process.self.rdma;
  if (!rdma.usable && !nccl::is_word(named, "Socket") && !settings::ib_disable() &&
      (!verbs::ports().usable.empty() || has_rdma())) {
    return Status::usage("the net plugin cannot use RDMA: " + rdma.why_not);
  }
  // See start_own_transport. NCCL reads that setting once, and the job's bits depend on it.
  if (kMayHaveC2c && !rdma.usable && nccl::setting_of_nccl("NCCL_LL128_C2C") != "0") {
    return Status::usage("the net plugin lacks LL128 over TCP on Arm (NCCL_LL128_C2C is not 0)");
  }
  const Devices devices(process.self, release);
  if (!is_useful_with(devices.count())) return Status::usage(kOnlyOneNic);
  for (const std::string& feature : {unserved_feature(process), minor_unserved_feature(process, devices, release)}) {
    if (!feature.empty()) return Status::usage("the net plugin lacks " + feature);
  }
  nccl::NetSurvey found{rdma.usable ? "IB" : "Socket", false, "", hides_gin(process, release)};
  if (!named.empty() && !nccl::is_word(named, found.network.c_str())) return Status::usage("NCCL_NET is " + named);
  for (int index = 0; index < devices.count(); ++index) {
    const Result<const Device*> each = devices.at(index);
    if (!each.ok()) return each.status();
    const Device& device = **each;
    found.hardware +=
        device.name + " " + std::to_string(device.guid) + " " + std::to_string(device.memory_kinds) + "\n";
  }
  return found;
}

class SteeredPlugin final : public nccl::NetPlugin {
 public:
  Result<nccl::NetSurvey> survey(int release) override {
    const Result<Process>& process = Process::get();
    if (!process.ok()) return process.status();
    if (site_plugin_names().find(',') != std::string::npos) {
      return Status::usage("NCCL_NET_PLUGIN lists several plugins (THESEUS_NET_PLUGIN_NEXT names the one to wrap)");
    }
    const std::string named = nccl::setting_of_nccl("NCCL_NET");
    const SiteLibrary site = find_site_library(newest_interface_of(release), named);
    const nccl::OpenLibrary closed(site.handle);  // if ours is not installed, NCCL must be able to unload it
    if (site.net == nullptr) return survey_own_transport(*process, named, release);
    return nccl::NetSurvey{name_in(site.net), true,
                           file_at(site.net) + rdma_devices() + std::to_string(process->self.rdma.ports.size())};
  }
  void wrap_connections(bool wraps) override { steering.wraps_connections = wraps; }
  std::string obstacle() override { return obstacle_after_init(); }
  bool force_detours() override {
    for (NicRecord* nic : nic_records()) nic->forces_detours = true;
    return std::ranges::any_of(nic_records(), [](const NicRecord* nic) { return nic->has_spares.load(); });
  }
  uint64_t detoured_bytes() override {
    uint64_t bytes = 0;
    for (const NicRecord* nic : nic_records()) bytes += nic->detoured;
    return bytes;
  }

 private:
  void prepare(const nccl::NetSurvey& survey) override {
    steering.role = survey.wraps ? Steering::Role::Wrapper : Steering::Role::OwnTransport;
    steering.wraps_connections = false;
  }
};

}  // namespace

extern "C" nccl::NetPlugin* theseusNetControl() {  // NOLINT(readability-identifier-naming): nccl::kNetPluginEntry
  static SteeredPlugin plugin;
  return &plugin;
}

}  // namespace theseus::nccl_net
