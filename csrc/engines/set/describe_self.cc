#include "engines/set/describe_self.h"

#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>

#include "base/env.h"
#include "base/os/cores.h"
#include "base/os/per_process.h"
#include "bootstrap/interfaces.h"
#include "bootstrap/process_server.h"
#include "bootstrap/rdma.h"
#include "drivers/cuda/real/program_gpus.h"
#include "drivers/nccl/library.h"
#include "engines/device_driver.h"
#include "engines/nccl/library_choice.h"
#include "engines/plans/engine_rules.h"
#include "hot_swap/job_log.h"
#include "hot_swap/job_name.h"
#include "transport/gpu/ipc_blocks.h"
#include "transport/process_nics.h"
#include "transport/shm/shared_memory.h"

namespace theseus {
namespace {

// Ranks of one process share it; processes never do, not even after fork.
const Id128& process_id() {
  return per_process([] { return new Id128(random_id()); });
}

uint64_t pid_namespace() {
  struct stat info{};
  return stat("/proc/self/ns/pid", &info) == 0 ? info.st_ino : 0;
}

// The real NCCL may have a way to use an RDMA device that this library cannot, such as a vendor's plugin.
bool wants_real_nccl(const cuda::Driver& driver, const Peer& self) {
  const std::string net = settings::net();
  if (net != "auto") return net == "nccl";
  if (driver.emulated() || self.rdma.usable || !has_rdma()) return false;
  return nccl::Library::get().ok();
}

int block_limit(const CommConfig& config) {
  const int64_t own = std::max(config.max_blocks, 0), set = std::max<int64_t>(config.settings.max_ctas(), 0);
  return static_cast<int>(own > 0 && set > 0 ? std::min(own, set) : own + set);
}

int max_blocks(const CommConfig& config) {
  const auto at_least =
      std::max<int64_t>({config.min_blocks, config.settings.min_ctas(), config.settings.min_nchannels()});
  int64_t at_most = kMaxGpuBlocks;
  for (const int64_t bound : {int64_t{block_limit(config)}, config.settings.max_nchannels()}) {
    if (bound > 0) at_most = std::min(at_most, bound);
  }
  return static_cast<int>(std::min(std::max<int64_t>(at_least, kDefaultGpuBlocks), at_most));
}

}  // namespace

WantedSettings wanted_settings(const CommConfig& config) {
  const CommSettings& own = config.settings;
  return {.algo = own.algo(),
          .algo_variable = own.given_as("THESEUS_ALGO"),
          .scheduling = own.scheduling(),
          .deterministic = own.deterministic(),
          .fallback = config.forwards ? fallback_operations(own) : 0,
          .tunes = own.tune() == "on"};
}

bool offers_gpu(const CommConfig& config) {
  if (config.host_memory || config.device < 0 || config.gpu_use == GpuUse::AtFirstBuffer || !follows_buffers()) {
    return false;
  }
  return config.gpu_use != GpuUse::IfInUse || cuda::ProgramsGpus::get().in_use();
}

Status describe_gpu(const CommConfig& config, Peer& self) {
  const bool offers = offers_gpu(config);
  const Result<cuda::Driver*> driver = offers ? cuda::driver() : required_driver(config.host_memory);
  if (!driver.ok() || *driver == nullptr) return driver.status();
  const Result<cuda::DeviceInfo> info = (*driver)->device_info(config.device);
  // A program on host memory may give any number as its GPU.
  if (!info.ok()) return offers && config.gpu_use != GpuUse::Found ? Status() : info.status();
  if (offers) {
    self.offer = gpu_offer(*info, config.settings, config.gpu_use != GpuUse::IfInUse, config.needs_kernels);
    self.offer.shares_memory = shares_gpu_memory(**driver, config.device);
  } else {
    self.device = (*driver)->emulated() ? "cuda-emu" : "cuda";
    self.shared_memory = shares_gpu_memory(**driver, config.device);
  }
  self.device_uuid.assign(info->uuid.begin(), info->uuid.end());
  self.gpu = {true, info->sm, has_nvlink(info->name, info->sm), max_blocks(config), block_limit(config)};
  describe_near_nics(self, info->pci);
  self.multiprocessors = info->multiprocessors;
  self.real_nccl = wants_real_nccl(**driver, self);
  return {};
}

Result<Peer> describe_self(const CommConfig& config) {
  Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  Result<std::vector<Address>> addresses = (*server)->addresses(config.gloo_names);
  if (!addresses.ok()) return addresses.status();
  Peer self;
  self.host = host_identity();
  self.domain = sharing_domain();
  self.network = network_identity();
  self.host_name = host_name();
  describe_job(self);
  self.wanted = wanted_settings(config);
  self.process = process_id();
  self.pid = getpid();
  self.pid_namespace = pid_namespace();
  self.unix_name = (*server)->unix_name();
  self.server = *addresses;
  self.loopback = (*server)->loopback_address();
  if (settings::nics().empty()) self.gloo_names = config.gloo_names;
  self.patience = config.patience;
  THESEUS_TRY(describe_nics(self));
  self.memory_tag = SharedMemory::process_tag();
  self.slot_bytes = static_cast<uint32_t>(std::clamp<int64_t>(config.settings.slot_bytes(), 0, 64 << 20));
  self.slots = static_cast<uint32_t>(config.settings.slots());
  self.shared_memory = settings::shm();
  self.cross_memory = config.settings.cma() != "0";
  self.core_mask = core_mask();
  self.core_quota = core_quota();
  self.probe = reinterpret_cast<uint64_t>(&process_id());
  self.adapts = JobLog::wanted(config.settings);
  self.forwards = config.forwards;
  THESEUS_TRY(describe_gpu(config, self));
  return self;
}

}  // namespace theseus
