#include "engines/nccl/nccl_priority.h"

#include <algorithm>
#include <mutex>
#include <utility>

#include "base/env.h"
#include "base/notice.h"
#include "drivers/verbs/port.h"
#include "engines/nccl/nccl_config.h"
#include "transport/verbs/classes.h"

namespace theseus {
namespace {

// NCCL takes the number as both traffic class and service level, and its own settings go before it. A job's level
// changes, so LEVELLER's library sets the class of a job that has one.
std::optional<int> class_for_verbs(CoflowType bound) {
  if (bound == CoflowType::None || job_has_level() || fabric_classes().count() == 0) return std::nullopt;
  const Mark mark = urgency_of({.type = bound}).mark;
  const bool infiniband = std::ranges::any_of(verbs::ports().usable, [](const verbs::Port* port) {
    const Result<verbs::PortAddress> address = port->address();
    return address.ok() && !address->ethernet;
  });
  if (!mark.has_priority() || (infiniband ? settings::ib_sl() : settings::ib_tc()) != 0) return std::nullopt;
  const FabricClass found = verbs::class_of(mark);
  return infiniband ? found.service_level : found.traffic_class;
}

cuda::Stream stream_of(const CheckedCall& call) {
  if (const auto* each = std::get_if<const CheckedCollective*>(&call)) {
    return static_cast<cuda::Stream>((*each)->call.stream);
  }
  if (const auto* each = std::get_if<const PointToPointCall*>(&call)) return static_cast<cuda::Stream>((*each)->stream);
  return static_cast<cuda::Stream>(std::get<const CheckedAllToAllV*>(call)->stream);
}

void warn_of_lost_tags(const std::string& why) {
  static std::once_flag warned;
  std::call_once(warned, warn_user, "Hermod's tags do not reach calls that the real NCCL runs: " + why);
}

}  // namespace

RealComm::Place NcclPriority::with_class(RealComm::Place place, CoflowType bound) {
  const bool plugin = place.network.is_ours;
  const std::optional<int> for_verbs = plugin ? std::nullopt : class_for_verbs(bound);
  if (!plugin && !for_verbs.has_value()) return place;
  const Result<nccl::Library>& library = nccl::Library::get();
  if (!library.ok() || std::cmp_less(library->version(), kFirstWithClass)) return place;
  int traffic_class = for_verbs.value_or(0);
  if (plugin) {
    const auto own = static_cast<uint8_t>(std::in_range<uint8_t>(config_.traffic_class) ? config_.traffic_class : 0);
    traffic_class = name_.value_or(RunningCall::name_for(team_.id, own));
    name_ = traffic_class;
    device_ = place.device;
    if (const Status opened = open_byte(traffic_class); !opened.ok()) warn_of_lost_tags(opened.message());
  } else {
    classed_as_ = bound;
  }
  place.config = config_with_class(place.config, traffic_class);
  return place;
}

// Not at the first tagged call, which may be under a capture, where nothing can be pinned.
Status NcclPriority::open_byte(int name) {
  const Result<cuda::Driver*> found = cuda::driver();
  if (device_ < 0 || !found.ok() || *found == nullptr) return {};
  cuda::Driver& driver = **found;
  running_ = RunningCall::named(name);
  if (running_ == nullptr) return Status::usage("the process has too many communicators");
  const std::span<uint8_t> memory = RunningCall::memory();
  static const Status& pinned =
      *new Status(driver.with_device(device_, [&] { return driver.register_host(memory.data(), memory.size()); }));
  THESEUS_TRY(pinned);
  const Result<void*> address = driver.device_address(device_, memory.data());
  if (address.ok()) byte_on_device_ = static_cast<uint8_t*>(*address) + (running_->byte() - memory.data());
  return address.status();
}

void NcclPriority::announce(const CoflowTag& tag, const CheckedCall& call) {
  if (!coflows_in_use() || team_.ranks == 1 || team_.on_one_host()) return;
  const uint8_t code = RunningCall::code_of(tag);
  if (byte_on_device_ == nullptr) {
    if (code == 0 || (classed_as_ != CoflowType::None && tag.type == classed_as_)) return;
    return warn_of_lost_tags(
        "that needs NCCL 2.26 or newer, and the net plugin (NCCL_NET_PLUGIN=theseus). NCCL's verbs transport takes "
        "only the type that a group is bound to before its communicator is created, with THESEUS_IB_CLASSES and "
        "without NCCL_IB_TC or NCCL_IB_SL");
  }
  if (const Status written = write_code(code, stream_of(call)); !written.ok()) warn_of_lost_tags(written.message());
}

Status NcclPriority::write_code(uint8_t code, cuda::Stream stream) {
  cuda::Driver& driver = **cuda::driver();
  const Result<cuda::Capture> capture = driver.capture(device_, stream);
  if (!capture.ok()) return capture.status();
  if (!running_->needs_write(code, capture->state != cuda::Capture::State::None)) return {};
  return driver.fill(device_, byte_on_device_, code, 1, stream);
}

}  // namespace theseus
