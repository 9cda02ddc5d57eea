// The tables that NCCL looks up in libnccl-net-theseus.so, and the checks of their arguments.
#include <atomic>

#include "base/log.h"
#include "drivers/nccl/one_rank_guard.h"
#include "drivers/nccl/pat_guard.h"
#include "net_plugin/abi.h"
#include "net_plugin/rdma/receiver.h"
#include "net_plugin/rdma/sender.h"
#include "net_plugin/setup.h"
#include "net_plugin/tcp/receiver.h"
#include "net_plugin/tcp/sender.h"

namespace theseus::nccl_net {
namespace {

constexpr const char* kPluginName = "Theseus";
constexpr int kMaxConnections = 65536;
constexpr size_t kMaxAdvertisedBytes = size_t{1} << 30;  // NCCL cuts longer transfers at this

std::atomic<Logger> nccl_logger{nullptr};

// Of a communicator. Before version 11, all of the process share one.
struct Context {
  int traffic_class = kNoTrafficClass;
  std::shared_ptr<Registry> sent = std::make_shared<Registry>(/*receives=*/false);
  std::shared_ptr<Registry> received = std::make_shared<Registry>(/*receives=*/true);
};

Context& shared_context() {
  static auto& context = *new Context;
  return context;
}

// What NCCL holds of a listener, and of an end.
struct Listening {
  std::shared_ptr<Registry> received;
  Listener listener;
};
using EndHandle = std::shared_ptr<End>;

End& end_of(void* handle) { return **static_cast<EndHandle*>(handle); }

// NCCL keeps the last warning for ncclGetLastError.
[[gnu::noinline]] Code warn(const Status& status) {
  if (const Logger logger = nccl_logger.load(); logger != nullptr) {
    logger(kLevelWarn, ~0UL, __FILE__, __LINE__, "NET/Theseus: %s", status.message().c_str());
  }
  // Older releases of NCCL do not know this code.
  return status.code() == Code::Timeout ? Code::RemoteError : status.code();
}

Code report(const Status& status) { return status.ok() ? Code::Success : warn(status); }

template <class Made>
Code hand_out(const Result<Made*>& made, void** out) {
  *out = made.ok() ? *made : nullptr;
  return report(made.status());
}

Result<const Device*> device_at(int device) {
  const Result<Process>& process = Process::get();
  if (!process.ok()) return process.status();
  if (device >= 0 && device < std::ssize(process->devices)) return &process->devices[static_cast<size_t>(device)];
  return Status::argument("there is no device " + std::to_string(device) + ": the process has " +
                          std::to_string(process->devices.size()));
}

Code init_8(Logger logger) {
  nccl_logger.store(logger);
  const int version = nccl::unguarded_version(reinterpret_cast<const void*>(logger));
  nccl::guard_pat_by_environment(version);
  nccl::warn_of_one_rank_fault(version);  // a net plugin is not told the sizes of communicators
  const Result<Process>& process = Process::get();
  if (!process.ok()) return warn(process.status());
  std::string names;
  for (const Device& device : process->devices) names += (names.empty() ? "" : ", ") + device.name;
  if (logger != nullptr) {
    logger(kLevelInfo, kLogInit | kLogNet, __FILE__, __LINE__, "NET/Theseus: using %s over %s", names.c_str(),
           process->uses_rdma() ? "verbs" : "TCP");
  }
  return Code::Success;
}

Code init_10(Logger logger, void* /*profiler*/) { return init_8(logger); }

Code init_context(void** context, uint64_t /*communicator*/, CommunicatorConfig* config, Logger logger,
                  void* /*profiler*/) {
  const Code code = init_8(logger);
  if (code == Code::Success) *context = new Context{config == nullptr ? kNoTrafficClass : config->traffic_class};
  return code;
}

Code set_attributes(void* /*context*/, void* /*attributes*/) { return Code::Success; }

Code count_devices(int* count) {
  *count = Process::get().ok() ? static_cast<int>(Process::get()->devices.size()) : 0;
  return Code::Success;
}

template <class Properties>
Code get_properties(int device, Properties* out) {
  const Result<const Device*> found = device_at(device);
  if (!found.ok()) return warn(found.status());
  const Device& own = **found;
  *out = {};
  out->name = own.name.c_str();
  out->pci_path = own.pci_path.empty() ? nullptr : own.pci_path.c_str();
  out->guid = own.guid;
  out->memory_kinds = own.memory_kinds;
  out->megabits = own.megabits;
  out->port = own.port;
  out->max_connections = kMaxConnections;
  out->max_grouped = kMaxGrouped;
  if constexpr (requires { out->part_count; }) {
    out->part_count = 1;
    out->parts[0] = device;
    out->max_transfer_bytes = out->max_collective_bytes = kMaxAdvertisedBytes;
  }
  if constexpr (requires { out->max_batched; }) out->max_batched = 1;
  if constexpr (requires { out->rail; }) out->rail = out->plane = -1;
  return Code::Success;
}

Code listen_context(void* context, int device, void* handle, void** listener) {
  const Result<const Device*> own = device_at(device);
  *listener = own.ok() ? new Listening{static_cast<Context*>(context)->received,
                                       Listener(*Process::get(), (*own)->rail, handle)}
                       : nullptr;
  return report(own.status());
}

Code listen_8(int device, void* handle, void** listener) {
  return listen_context(&shared_context(), device, handle, listener);
}

// Leaves `out` null while `control` is.
template <class Rdma, class Tcp, class... Arguments>
Code open_end(const Result<std::shared_ptr<Control>>& control, const std::shared_ptr<Registry>& registry, void** out,
              Arguments... arguments) {
  *out = nullptr;
  if (!control.ok() || *control == nullptr) return report(control.status());
  EndHandle end = uses_verbs((*control)->both()) ? EndHandle(std::make_shared<Rdma>(*control, registry, arguments...))
                                                 : std::make_shared<Tcp>(*control, arguments...);
  const Status opened = end->open();
  opened.ok() ? void(*out = new EndHandle(std::move(end))) : end->close();
  return report(opened);
}

Code connect_with(const Context& context, int traffic_class, int device, void* handle, void** sender) {
  const Result<const Device*> own = device_at(device);
  return open_end<RdmaSender, TcpSender>(own.ok() ? connect_to(*Process::get(), (*own)->rail, handle) : own.status(),
                                         context.sent, sender, traffic_class);
}

Code connect_10(int device, CommunicatorConfig* config, void* handle, void** sender, void** /*offload*/) {
  return connect_with(shared_context(), config == nullptr ? kNoTrafficClass : config->traffic_class, device, handle,
                      sender);
}

Code connect_8(int device, void* handle, void** sender, void** offload) {
  return connect_10(device, nullptr, handle, sender, offload);
}

Code connect_context(void* context, int device, void* handle, void** sender, void** /*offload*/) {
  const Context& own = *static_cast<Context*>(context);
  return connect_with(own, own.traffic_class, device, handle, sender);
}

Code accept_next(void* listener, void** receiver, void** /*offload*/) {
  Listening& own = *static_cast<Listening*>(listener);
  return open_end<RdmaReceiver, TcpReceiver>(own.listener.accept(), own.received, receiver);
}

Code register_dma_buf(void* connection, void* data, size_t bytes, int kind, uint64_t offset, int fd, void** region) {
  return hand_out(end_of(connection).register_memory({data, bytes, kind != kHostMemory, fd, offset}), region);
}

Code register_memory(void* connection, void* data, size_t bytes, int kind, void** region) {
  return register_dma_buf(connection, data, bytes, kind, 0, -1, region);
}

Code deregister_memory(void* connection, void* region) {
  end_of(connection).deregister_memory(region);
  return Code::Success;
}

[[gnu::noinline]] Code refuse(const char* why, void** request) {
  *request = nullptr;
  return warn(Status::argument(why));
}

Code send_10(void* sender, void* data, size_t bytes, int tag, void* region, void* /*event*/, void** request) {
  if (bytes > kMaxMessageBytes) return refuse("a message must be shorter than 2 GiB", request);
  const Buffer buffer{data, bytes, tag, region};
  return hand_out(end_of(sender).post({&buffer, 1}), request);
}

Code send_8(void* sender, void* data, int bytes, int tag, void* region, void** request) {
  return send_10(sender, data, static_cast<size_t>(bytes), tag, region, nullptr, request);
}

// `call`: End::post or End::flush.
template <auto call, class Size>
Code with_buffers(void* receiver, int count, void** data, Size* sizes, int* tags, void** regions, void** request) {
  if (count < 1 || std::cmp_greater(count, kMaxGrouped)) {
    return refuse("a receive has no buffer, or more than maxRecvs", request);
  }
  Buffer buffers[kMaxGrouped];
  for (int index = 0; index < count; ++index) {
    if (std::cmp_less(sizes[index], 0)) return refuse("a receive has a negative size", request);
    buffers[index] = {data[index], static_cast<size_t>(sizes[index]), tags == nullptr ? 0 : tags[index],
                      regions[index]};
  }
  return hand_out((end_of(receiver).*call)({buffers, static_cast<size_t>(count)}), request);
}

Code receive_10(void* receiver, int count, void** data, size_t* sizes, int* tags, void** regions, void** /*events*/,
                void** request) {
  return with_buffers<&End::post>(receiver, count, data, sizes, tags, regions, request);
}

Code flush(void* receiver, int count, void** data, int* sizes, void** regions, void** request) {
  return with_buffers<&End::flush>(receiver, count, data, sizes, nullptr, regions, request);
}

Code test(void* request, int* done, int* sizes) {
  auto& own = *static_cast<Request*>(request);
  const Result<bool> finished = own.end->test(own, sizes);
  *done = finished.ok() && *finished ? 1 : 0;
  return report(finished.status());
}

template <class Object>
Code destroy(void* object) {
  delete static_cast<Object*>(object);
  return Code::Success;
}

Code close_end(void* connection) {
  end_of(connection).close();
  return destroy<EndHandle>(connection);
}

constexpr AcceptAndRegister kSetUp{accept_next, register_memory, register_dma_buf, deregister_memory};
constexpr TestAndClose kFinish{flush, test, close_end, close_end, destroy<Listening>, nullptr, nullptr};
constexpr DataPath kDataPath{kSetUp, send_10, receive_10, kFinish, nullptr};

template <class Properties>
constexpr ContextPlugin<Properties> kContextPlugin{
    kPluginName,     init_context, count_devices,    get_properties, listen_context,
    connect_context, kDataPath,    destroy<Context>, set_attributes,
};

}  // namespace

// NOLINTBEGIN(readability-identifier-naming): NCCL's names
extern "C" {
Plugin8 ncclNetPlugin_v8{
    kPluginName,    init_8,   count_devices,
    get_properties, listen_8, connect_8,
    kSetUp,         send_8,   with_buffers<&End::post, int>,
    kFinish,
};
Plugin10 ncclNetPlugin_v10{kPluginName, init_10, count_devices, get_properties, listen_8, connect_10, kDataPath};
ContextPlugin<Properties11> ncclNetPlugin_v11 = kContextPlugin<Properties11>;
ContextPlugin<Properties12> ncclNetPlugin_v12 = kContextPlugin<Properties12>;
}
// NOLINTEND(readability-identifier-naming)

}  // namespace theseus::nccl_net
