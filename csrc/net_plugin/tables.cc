#include "net_plugin/tables.h"

#include <atomic>
#include <climits>
#include <cstdlib>
#include <string_view>

#include "base/log.h"
#include "drivers/nccl/one_rank_guard.h"
#include "drivers/nccl/pat_guard.h"
#include "drivers/nccl/plugin_library.h"
#include "net_plugin/device.h"
#include "net_plugin/rdma/receiver.h"
#include "net_plugin/rdma/sender.h"
#include "net_plugin/setup.h"
#include "net_plugin/site/direct.h"
#include "net_plugin/site/opening.h"
#include "net_plugin/steering.h"
#include "net_plugin/tcp/receiver.h"
#include "net_plugin/tcp/sender.h"
#include "net_plugin/unserved.h"
#include "ranks/priority/running_call.h"

namespace theseus::nccl_net {
namespace {

constexpr size_t kMaxAdvertisedBytes = size_t{1} << 30;  // NCCL cuts longer transfers at this
constexpr const char* kLostGin =
    "GPU-initiated networking: a job that uses it needs `theseus run` without naming the plugin, or NCCL 2.29.7 or "
    "newer; NCCL_GIN_ENABLE=0 drops this line";

std::atomic<Logger> nccl_logger{nullptr};
// After a successful init, one of these is set.
std::atomic<Devices*> own_devices{nullptr};
std::atomic<const site::Plugin*> wrapped_plugin{nullptr};
// Otherwise these may be.
std::atomic<const site::Plugin*> unwrapped_plugin{nullptr};
std::atomic<const std::string*> init_obstacle{nullptr};

void note_obstacle(const std::string& why) {
  theseusNetPlugin = 1;
  if (init_obstacle == nullptr) init_obstacle = new std::string(why);
}

// Of a communicator. Before version 11, all of the process share one.
struct Context {
  int traffic_class = kNoTrafficClass;
  std::shared_ptr<Registry> sent = std::make_shared<Registry>(/*receives=*/false);
  std::shared_ptr<Registry> received = std::make_shared<Registry>(/*receives=*/true);
  void* of_site = nullptr;
  site::Connector connector = {};
  site::DirectConnector direct_connector = {};
};

Context& shared_context() {
  static auto& context = *new Context;
  return context;
}

// What NCCL holds of a listener, and of an end.
struct Listening {
  std::shared_ptr<Registry> received;
  std::unique_ptr<Listener> listener;
  std::unique_ptr<site::Acceptor> acceptor = nullptr;
  std::shared_ptr<site::DirectEnd> direct = nullptr;  // in place of the others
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

Result<const Device*> device_at(int device) { return own_devices.load()->at(device); }

Code set_attributes(void* context, void* attributes) {
  const site::Plugin* const site = wrapped_plugin;
  if (site == nullptr || site->set_attributes == nullptr) return Code::Success;
  return site->set_attributes(static_cast<Context*>(context)->of_site, attributes);
}

// NCCL 2.28.3 to 2.29.3 also call it after an init that has failed.
Code finalize(void* context) {
  if (context == nullptr) return Code::Success;
  void* const of_site = static_cast<Context*>(context)->of_site;
  delete static_cast<Context*>(context);
  const site::Plugin* const site = wrapped_plugin;
  return site == nullptr || site->finalize == nullptr ? Code::Success : site->finalize(of_site);
}

Code count_devices(int* count) {
  if (const site::Plugin* const site = wrapped_plugin) return site->count_shown(count);
  *count = own_devices == nullptr ? 0 : own_devices.load()->count();
  return Code::Success;
}

Code fuse_devices(int* device, int* count_and_parts) {
  if (const site::Plugin* const site = wrapped_plugin) return site->fuse(device, count_and_parts);
  const Result<int> fused =
      own_devices.load()->fuse({count_and_parts + 1, static_cast<size_t>(std::max(*count_and_parts, 0))});
  if (fused.ok()) *device = *fused;
  return report(fused.status());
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
  out->max_connections = own.max_connections;
  out->max_grouped = kMaxGrouped;
  if constexpr (requires { out->part_count; }) {
    out->part_count = static_cast<int>(std::min(own.parts.size(), std::size(out->parts)));
    std::copy_n(own.parts.begin(), out->part_count, out->parts);
    out->max_transfer_bytes = out->max_collective_bytes = kMaxAdvertisedBytes;
  }
  if constexpr (requires { out->max_batched; }) out->max_batched = 1;
  if constexpr (requires { out->rail; }) {
    out->rail = own.fabric_rail;
    out->plane = own.plane;
  }
  return Code::Success;
}

// The listener decides whether the connection is wrapped, and its handle tells the other end.
Result<Listening*> listen_on_site(const site::Access& access, int device, void* handle) {
  if (steering.wraps_connections) {
    return new Listening{nullptr, std::make_unique<Listener>(*Process::get(), std::vector<int>(), handle),
                         std::make_unique<site::Acceptor>(access, device)};
  }
  const auto direct = std::make_shared<site::DirectEnd>(access, device, "");
  THESEUS_TRY(direct->open());
  direct->handle().copy(static_cast<char*>(handle), kHandleBytes);
  return new Listening{nullptr, nullptr, nullptr, direct};
}

Code listen_context(void* context, int device, void* handle, void** listener) {
  if (const site::Plugin* const site = wrapped_plugin) {
    return hand_out(listen_on_site({site, static_cast<Context*>(context)->of_site}, device, handle), listener);
  }
  const Result<const Device*> own = device_at(device);
  *listener = own.ok() ? new Listening{static_cast<Context*>(context)->received,
                                       std::make_unique<Listener>(*Process::get(), (*own)->rails, handle)}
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

Code hand_out_end(const Result<EndHandle>& end, void** out) {
  *out = end.ok() && *end != nullptr ? new EndHandle(*end) : nullptr;
  return report(end.status());
}

int class_in(const CommunicatorConfig* config) { return config == nullptr ? kNoTrafficClass : config->traffic_class; }

// Only our transport knows the names of running_call.h. Their low byte is the program's class, or 0 for none.
CommunicatorConfig config_for_site(int traffic_class) {
  if (RunningCall::named(traffic_class) == nullptr) return {traffic_class};
  const int own = static_cast<uint8_t>(traffic_class);
  return {own == 0 ? kNoTrafficClass : own};
}

Code connect_with(Context& context, int traffic_class, int device, void* handle, void** sender) {
  if (const site::Plugin* const site = wrapped_plugin) {
    const site::Access access{site, context.of_site, config_for_site(traffic_class)};
    if (steering.role == Steering::Role::Wrapper && !is_wrappers_handle(handle)) {
      return hand_out_end(context.direct_connector.connect(access, device, handle), sender);
    }
    return hand_out_end(context.connector.connect(access, device, handle), sender);
  }
  const Result<const Device*> own = device_at(device);
  return open_end<RdmaSender, TcpSender>(own.ok() ? connect_to(*Process::get(), (*own)->rails, handle) : own.status(),
                                         context.sent, sender, traffic_class);
}

Code connect_10(int device, CommunicatorConfig* config, void* handle, void** sender, void** /*offload*/) {
  return connect_with(shared_context(), class_in(config), device, handle, sender);
}

Code connect_8(int device, void* handle, void** sender, void** offload) {
  return connect_10(device, nullptr, handle, sender, offload);
}

Code connect_context(void* context, int device, void* handle, void** sender, void** /*offload*/) {
  Context& own = *static_cast<Context*>(context);
  return connect_with(own, own.traffic_class, device, handle, sender);
}

Code accept_next(void* listener, void** receiver, void** /*offload*/) {
  Listening& own = *static_cast<Listening*>(listener);
  if (own.direct != nullptr) return hand_out_end(own.direct->establish(), receiver);
  if (own.acceptor != nullptr) return hand_out_end(own.acceptor->accept(*own.listener), receiver);
  return open_end<RdmaReceiver, TcpReceiver>(own.listener->accept(), own.received, receiver);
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

Code send_10(void* sender, void* data, size_t bytes, int tag, void* region, void* event, void** request) {
  if (bytes > kMaxMessageBytes) return refuse("a message must be shorter than 2 GiB", request);
  const Buffer buffer{data, bytes, tag, region, event};
  return hand_out(end_of(sender).post({&buffer, 1}), request);
}

Code send_8(void* sender, void* data, int bytes, int tag, void* region, void** request) {
  return send_10(sender, data, static_cast<size_t>(bytes), tag, region, nullptr, request);
}

// `call`: End::post or End::flush.
template <auto call, class Size>
Code with_buffers(void* receiver, int count, void** data, Size* sizes, int* tags, void** regions, void** events,
                  void** request) {
  if (count < 1 || std::cmp_greater(count, kMaxGrouped)) {
    return refuse("a receive has no buffer, or more than maxRecvs", request);
  }
  Buffer buffers[kMaxGrouped];
  for (int index = 0; index < count; ++index) {
    if (std::cmp_less(sizes[index], 0)) return refuse("a receive has a negative size", request);
    buffers[index] = {data[index], static_cast<size_t>(sizes[index]), tags == nullptr ? 0 : tags[index], regions[index],
                      events == nullptr ? nullptr : events[index]};
  }
  return hand_out((end_of(receiver).*call)({buffers, static_cast<size_t>(count)}), request);
}

Code receive_8(void* receiver, int count, void** data, int* sizes, int* tags, void** regions, void** request) {
  return with_buffers<&End::post>(receiver, count, data, sizes, tags, regions, nullptr, request);
}

Code flush(void* receiver, int count, void** data, int* sizes, void** regions, void** request) {
  return with_buffers<&End::flush>(receiver, count, data, sizes, nullptr, regions, nullptr, request);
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
constexpr DataPath kDataPath{kSetUp, send_10, with_buffers<&End::post, size_t>, kFinish, fuse_devices};

// NCCL reads a table's other functions only after its init, which may therefore replace them.
template <class Table>
struct Offer {
  static inline Table table;
  static inline const Table* of_site = nullptr;
};

void log_choice(const std::string& what) {
  if (const Logger logger = nccl_logger.load(); logger != nullptr) {
    logger(kLevelInfo, kLogInit | kLogNet, __FILE__, __LINE__, "NET/Theseus: using %s", what.c_str());
  }
}

// Of the NCCL that has called init. One that does not tell counts as new.
int release_of_nccl() {
  const int release = nccl::version_at(reinterpret_cast<const void*>(nccl_logger.load()));
  return release == 0 ? INT_MAX : release;
}

// A failure makes NCCL go on to its own transports.
Status start_own_transport() {
  const Result<Process>& process = Process::get();
  if (!process.ok()) {
    warn_process_once("the net plugin cannot start, so it gives neither healing nor priorities: " +
                      process.status().message());
    return process.status();
  }
  const std::string network = nccl::setting_of_nccl("NCCL_NET");
  const bool nccl_can_serve =
      network.empty() || nccl::is_word(network, "Socket") || (nccl::is_word(network, "IB") && process->uses_rdma());
  const std::string feature = unserved_feature(*process);
  if (!feature.empty() && nccl_can_serve) {
    const std::string line = "NCCL's own transport runs, without healing or priorities, because the net plugin lacks " +
                             feature + "; NCCL_NET=Theseus uses the plugin all the same";
    feature == unserved_by_ports(*process) ? warn_process_once(line) : warn_job_once(line);
    return Status::usage(line);
  }
  const int release = release_of_nccl();
  static auto& devices = *new Devices(process->self, release);
  const bool loses_gin = steering.role == Steering::Role::NamedByUser && hides_gin(*process, release) &&
                         number_of_nccl("NCCL_GIN_ENABLE", 1) != 0;
  const std::string gin = loses_gin ? kLostGin : "";
  for (const std::string& lost : {feature, minor_unserved_feature(*process, devices, release), gin}) {
    if (!lost.empty()) warn_job_once("the net plugin runs without " + lost);
  }
  const char* const medium = process->uses_rdma() ? " over verbs" : " over TCP";
  // NCCL alone would fail here, but the user has asked for this plugin.
  if (!nccl_can_serve && !nccl::is_word(network, kPluginName)) {
    warn_process_once("NCCL_NET=" + network +
                      " names no network that works here, so the net plugin uses its own transport" + medium);
  }
  // Where GPUs hang on the processor by C2C, NCCL would use LL128 for host memory too. That needs lines of 128 bytes to
  // appear at once, as a NIC's writes do, and a processor's copy need not.
  if (!process->uses_rdma() && steering.role == Steering::Role::NamedByUser)
    setenv("NCCL_LL128_C2C", "0", /*replace=*/0);
  own_devices = &devices;
  std::string names;
  for (int device = 0; device < devices.count(); ++device)
    names += (device == 0 ? "" : ", ") + (*devices.at(device))->name;
  log_choice(names + medium);
  return {};
}

// The site's table, except that the function which takes a traffic class gets the program's, and that the fused
// devices of an earlier load are hidden.
template <class Table>
Table untouched(Table table) {
  if constexpr (requires { table.data_path; }) {
    if (table.data_path.fuse_devices != nullptr) {
      table.count_devices = [](int* count) { return unwrapped_plugin.load()->count_shown(count); };
      table.data_path.fuse_devices = [](int* device, int* parts) {
        return unwrapped_plugin.load()->fuse(device, parts);
      };
    }
  }
  if constexpr (requires { table.finalize; }) {
    table.init = [](void** context, uint64_t communicator, CommunicatorConfig* config, Logger logger, void* profiler) {
      CommunicatorConfig for_site = config_for_site(class_in(config));
      return Offer<Table>::of_site->init(context, communicator, &for_site, logger, profiler);
    };
  } else if constexpr (requires { table.data_path; }) {
    table.connect = [](int device, CommunicatorConfig* config, void* handle, void** sender, void** offload) {
      CommunicatorConfig for_site = config_for_site(class_in(config));
      return Offer<Table>::of_site->connect(device, &for_site, handle, sender, offload);
    };
  }
  return table;
}

// After the init of the site's plugin, which may have changed its table. False: NCCL calls that plugin directly.
template <class Table>
bool wrap(Table& own, const Table& of_site) {
  static const auto& plugin = *new site::Plugin(of_site);
  const std::string obstacle = Process::get().ok() ? plugin.obstacle() : Process::get().status().message();
  if (!obstacle.empty()) {
    leave_to_site(of_site.name, obstacle);
    unwrapped_plugin = &plugin;
    own = untouched(of_site);
    return false;
  }
  own.name = of_site.name;
  own.properties = of_site.properties;
  if constexpr (requires { own.data_path; }) {
    if (of_site.data_path.fuse_devices == nullptr) own.data_path.fuse_devices = nullptr;
    if (plugin.set_up.register_dma_buf == nullptr) own.data_path.set_up.register_dma_buf = nullptr;
  } else if (plugin.set_up.register_dma_buf == nullptr) {
    own.set_up.register_dma_buf = nullptr;
  }
  wrapped_plugin = &plugin;
  theseusNetPlugin = 1;
  log_choice("the site's plugin " + plugin.name);
  return true;
}

// NCCL passes over a plugin without devices.
template <class Table>
bool has_devices(const Table& of_site, [[maybe_unused]] void** context) {
  int count = 0;
  if (of_site.count_devices(&count) == Code::Success && count > 0) return true;
  if constexpr (requires { of_site.finalize; }) of_site.finalize(*context);
  return false;
}

// `context` is null before version 11. `arguments`: all that NCCL has passed to init.
template <class Table, class... Arguments>
Code start(Logger logger, void** context, const CommunicatorConfig* config, Arguments... arguments) {
  nccl_logger.store(logger);
  guard_nccl(reinterpret_cast<const void*>(logger));
  Table& own = Offer<Table>::table;
  const Table* const of_site = own_devices == nullptr ? Offer<Table>::of_site : nullptr;
  const Code code = of_site == nullptr ? Code::InvalidUsage : of_site->init(arguments...);
  if (wrapped_plugin != nullptr) {
    if (code != Code::Success) return code;
  } else if (code == Code::Success && has_devices(*of_site, context)) {
    if (!wrap(own, *of_site)) return code;
  } else if (steering.role == Steering::Role::Wrapper) {
    note_obstacle("the site's plugin finds no network (THESEUS_NET_PLUGIN_NEXT=none leaves it out)");
    return Code::InvalidUsage;
  } else {
    if (of_site != nullptr) {
      warn_process_once("the site's net plugin " + std::string(own.name) +
                        " finds no network, so neither it nor any later plugin of a list is used; "
                        "THESEUS_NET_PLUGIN_NEXT names another, or none");
      if (nccl::setting_of_nccl("NCCL_NET").empty()) own.name = kPluginName;
    }
    const Status started = start_own_transport();
    theseusNetPlugin = started.ok() ? 0 : 1;
    if (!started.ok()) return warn(started);
    if constexpr (requires { own.data_path; }) {
      if (!Process::get()->uses_rdma() || !own_devices.load()->all_on_pci()) own.data_path.fuse_devices = nullptr;
    }
  }
  if (context == nullptr) return Code::Success;
  *context = new Context{.traffic_class = class_in(config), .of_site = wrapped_plugin == nullptr ? nullptr : *context};
  return Code::Success;
}

Code init_8(Logger logger) { return start<Plugin8>(logger, nullptr, nullptr, logger); }

Code init_10(Logger logger, void* profiler) { return start<Plugin10>(logger, nullptr, nullptr, logger, profiler); }

template <class Table>
Code init_context(void** context, uint64_t communicator, CommunicatorConfig* config, Logger logger, void* profiler) {
  CommunicatorConfig for_site = config_for_site(class_in(config));
  const Code code = start<Table>(logger, context, config, context, communicator, &for_site, logger, profiler);
  if (code != Code::Success) *context = nullptr;  // the site's plugin may have left its own there
  return code;
}

template <class Properties, class Table = ContextPlugin<Properties>>
Table context_table(const char* name) {
  return {name,     init_context<Table>, count_devices, get_properties, listen_context, connect_context, kDataPath,
          finalize, set_attributes};
}

template <class Table>
const void* offer_table(const void* of_site, const Table& table) {
  if (Offer<Table>::table.init == nullptr) {
    Offer<Table>::table = table;
    Offer<Table>::of_site = static_cast<const Table*>(of_site);
  }
  return &Offer<Table>::table;
}

}  // namespace

void forget_fused_devices() {
  if (Devices* const devices = own_devices) devices->forget_fused();
  if (const site::Plugin* const site = wrapped_plugin) site->hide_fused();
  if (const site::Plugin* const site = unwrapped_plugin) site->hide_fused();
}

const void* net_table(int version, const char* name, const void* of_site) {
  switch (version) {
    case 8:
      return offer_table(of_site, Plugin8{name, init_8, count_devices, get_properties, listen_8, connect_8, kSetUp,
                                          send_8, receive_8, kFinish});
    case 10:
      return offer_table(of_site,
                         Plugin10{name, init_10, count_devices, get_properties, listen_8, connect_10, kDataPath});
    case 11: return offer_table(of_site, context_table<Properties11>(name));
    case 12: return offer_table(of_site, context_table<Properties12>(name));
    default: return nullptr;
  }
}

bool is_useful_with(int nics) {
  const char* const hermod = std::getenv("HERMOD_AUTO");
  return nics > 1 || (nics == 1 && hermod != nullptr && std::string_view(hermod) == "1");
}

std::string obstacle_after_init() {
  if (const std::string* const why = init_obstacle) return *why;
  int count = 0;
  count_devices(&count);
  if (count == 0) return "NCCL has not loaded it";
  // Around a site's plugin, no tags apply.
  return (wrapped_plugin != nullptr ? count > 1 : is_useful_with(count)) ? "" : kOnlyOneNic;
}

void guard_nccl(const void* in_nccl) {
  const int version = nccl::unguarded_version(in_nccl);
  nccl::guard_pat_by_environment(version);
  nccl::warn_of_one_rank_fault(version);  // a net plugin is not told the sizes of communicators
}

void leave_to_site(const std::string& name, const std::string& why) {
  note_obstacle("the site's plugin " + name + " cannot be wrapped, because " + why);
  if (steering.role != Steering::Role::NamedByUser) return;  // the check tells
  warn_process_once("the site's net plugin " + name + " runs alone, without healing or priorities, because " + why +
                    "; NCCL_NET=Theseus replaces it");
}

}  // namespace theseus::nccl_net
