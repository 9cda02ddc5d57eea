// The tables that NCCL looks up in libnccl-net-theseus.so, and the checks of their arguments.
#include <atomic>

#include "base/log.h"
#include "net_plugin/abi.h"
#include "net_plugin/receiver.h"
#include "net_plugin/sender.h"
#include "net_plugin/setup.h"

namespace theseus::nccl_net {
namespace {

constexpr const char* kPluginName = "Theseus";
constexpr int kMaxConnections = 65536;
constexpr size_t kMaxAdvertisedBytes = size_t{1} << 30;  // NCCL cuts longer transfers at this

std::atomic<Logger> nccl_logger{nullptr};

// NCCL keeps the last warning for ncclGetLastError.
Code report(const Status& status) {
  const Logger logger = nccl_logger.load();
  if (!status.ok() && logger != nullptr) {
    logger(kLevelWarn, ~0UL, __FILE__, __LINE__, "NET/Theseus: %s", status.message().c_str());
  }
  // Older releases of NCCL do not know this code.
  return status.code() == Code::Timeout ? Code::RemoteError : status.code();
}

Status check_device(int device) {
  THESEUS_TRY(Device::get().status());
  if (device == 0) return {};
  return Status::argument("there is no device " + std::to_string(device) + ": all NICs are behind device 0");
}

Code init_8(Logger logger) {
  nccl_logger.store(logger);
  const Result<Device>& device = Device::get();
  if (device.ok() && logger != nullptr) {
    logger(kLevelInfo, kLogInit | kLogNet, __FILE__, __LINE__, "NET/Theseus: using %s over %s", device->name.c_str(),
           device->self.rdma.usable ? "verbs" : "TCP");
  }
  return report(device.status());
}

Code init_10(Logger logger, void* /*profiler*/) { return init_8(logger); }

Code init_context(void** context, uint64_t /*communicator*/, CommunicatorConfig* config, Logger logger,
                  void* /*profiler*/) {
  const Code code = init_8(logger);
  if (code == Code::Success) *context = new CommunicatorConfig(config == nullptr ? CommunicatorConfig() : *config);
  return code;
}

Code finalize(void* context) {
  delete static_cast<CommunicatorConfig*>(context);
  return Code::Success;
}

Code set_attributes(void* /*context*/, void* /*attributes*/) { return Code::Success; }

Code count_devices(int* count) {
  *count = Device::get().ok() ? 1 : 0;
  return Code::Success;
}

template <class Properties>
Code get_properties(int device, Properties* out) {
  if (const Status known = check_device(device); !known.ok()) return report(known);
  *out = {};
  out->name = Device::get()->name.c_str();
  out->memory_kinds = kHostMemory;
  out->megabits = Device::get()->megabits;
  out->max_connections = kMaxConnections;
  out->max_grouped = 1;
  if constexpr (requires { out->part_count; }) {
    out->part_count = 1;
    out->max_transfer_bytes = out->max_collective_bytes = kMaxAdvertisedBytes;
  }
  if constexpr (requires { out->max_batched; }) out->max_batched = 1;
  if constexpr (requires { out->rail; }) out->rail = out->plane = -1;
  return Code::Success;
}

Code listen_8(int device, void* handle, void** listener) {
  const Status known = check_device(device);
  *listener = known.ok() ? new Listener(*Device::get(), handle) : nullptr;
  return report(known);
}

Code listen_context(void* /*context*/, int device, void* handle, void** listener) {
  return listen_8(device, handle, listener);
}

// Leaves `out` null while `control` is.
template <class End, class... Arguments>
Code open_end(const Result<std::shared_ptr<Control>>& control, void** out, Arguments... arguments) {
  *out = nullptr;
  if (!control.ok() || *control == nullptr) return report(control.status());
  std::unique_ptr<Connection> end = std::make_unique<End>(*control, arguments...);
  const Status opened = end->open();
  if (opened.ok()) *out = end.release();
  return report(opened);
}

Code connect_10(int device, CommunicatorConfig* config, void* handle, void** sender, void** /*offload*/) {
  const Status known = check_device(device);
  return open_end<Sender>(known.ok() ? connect_to(*Device::get(), handle) : known, sender,
                          config == nullptr ? kNoTrafficClass : config->traffic_class);
}

Code connect_8(int device, void* handle, void** sender, void** offload) {
  return connect_10(device, nullptr, handle, sender, offload);
}

Code connect_context(void* context, int device, void* handle, void** sender, void** offload) {
  return connect_10(device, static_cast<CommunicatorConfig*>(context), handle, sender, offload);
}

Code accept_next(void* listener, void** receiver, void** /*offload*/) {
  return open_end<Receiver>(static_cast<Listener*>(listener)->accept(), receiver);
}

// Pieces are copied, so the NICs need no access to NCCL's buffers.
Code register_memory(void* connection, void* /*data*/, size_t /*bytes*/, int kind, void** region) {
  *region = connection;
  return report(kind == kHostMemory ? Status() : Status::argument("this plugin takes only host memory"));
}

Code deregister_memory(void* /*connection*/, void* /*region*/) { return Code::Success; }

Code post(void* connection, void* data, size_t bytes, void** request) {
  const Result<Request*> posted = static_cast<Connection*>(connection)->post(data, bytes);
  *request = posted.ok() ? *posted : nullptr;
  return report(posted.status());
}

Code refuse(const std::string& why, void** request) {
  *request = nullptr;
  return report(Status::argument(why));
}

// A tag only chooses among the buffers of one grouped receive.
Code send_10(void* sender, void* data, size_t bytes, int /*tag*/, void* /*region*/, void* /*event*/, void** request) {
  if (bytes > kMaxMessageBytes) return refuse("a message must be shorter than 2 GiB", request);
  return post(sender, data, bytes, request);
}

Code send_8(void* sender, void* data, int bytes, int tag, void* region, void** request) {
  return send_10(sender, data, static_cast<size_t>(bytes), tag, region, nullptr, request);
}

template <class Size>
Code receive_one(void* receiver, int count, void** data, Size* sizes, int* /*tags*/, void** /*regions*/,
                 void** request) {
  if (count != 1) return refuse("a receive has one buffer (maxRecvs), not " + std::to_string(count), request);
  if (std::cmp_less(sizes[0], 0)) return refuse("a receive has a negative size", request);
  return post(receiver, data[0], static_cast<size_t>(sizes[0]), request);
}

Code receive_10(void* receiver, int count, void** data, size_t* sizes, int* tags, void** regions, void** /*events*/,
                void** request) {
  return receive_one(receiver, count, data, sizes, tags, regions, request);
}

// Host memory needs none.
Code flush(void* /*receiver*/, int /*count*/, void** /*data*/, int* /*sizes*/, void** /*regions*/, void** request) {
  *request = nullptr;
  return Code::Success;
}

Code test(void* request, int* done, int* sizes) {
  auto* const own = static_cast<Request*>(request);
  const Result<std::optional<size_t>> bytes = own->connection->test(*own);
  *done = bytes.ok() && bytes->has_value() ? 1 : 0;
  if (*done != 0 && sizes != nullptr) *sizes = static_cast<int>(bytes->value_or(0));
  return report(bytes.status());
}

template <class Object>
Code destroy(void* object) {
  delete static_cast<Object*>(object);
  return Code::Success;
}

constexpr AcceptAndRegister kSetUp{accept_next, register_memory, nullptr, deregister_memory};
constexpr TestAndClose kFinish{
    flush, test, destroy<Connection>, destroy<Connection>, destroy<Listener>, nullptr, nullptr,
};
constexpr DataPath kDataPath{kSetUp, send_10, receive_10, kFinish, nullptr};

template <class Properties>
constexpr ContextPlugin<Properties> kContextPlugin{
    kPluginName,     init_context, count_devices, get_properties, listen_context,
    connect_context, kDataPath,    finalize,      set_attributes,
};

}  // namespace

// NOLINTBEGIN(readability-identifier-naming): NCCL's names
extern "C" {
Plugin8 ncclNetPlugin_v8{
    kPluginName, init_8, count_devices, get_properties, listen_8, connect_8, kSetUp, send_8, receive_one<int>, kFinish,
};
Plugin10 ncclNetPlugin_v10{kPluginName, init_10, count_devices, get_properties, listen_8, connect_10, kDataPath};
ContextPlugin<Properties11> ncclNetPlugin_v11 = kContextPlugin<Properties11>;
ContextPlugin<Properties12> ncclNetPlugin_v12 = kContextPlugin<Properties12>;
}
// NOLINTEND(readability-identifier-naming)

}  // namespace theseus::nccl_net
