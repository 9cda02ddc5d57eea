#include "drivers/nccl/calls.h"

#include <array>
#include <string>

namespace theseus::nccl {
namespace {

const char* function_name(Collective collective, bool sends) {
  switch (collective) {
    case Collective::AllReduce: return "ncclAllReduce";
    case Collective::ReduceScatter: return "ncclReduceScatter";
    case Collective::Reduce: return "ncclReduce";
    case Collective::Broadcast: return "ncclBroadcast";
    case Collective::AllGather: return "ncclAllGather";
    case Collective::AllToAll: return "ncclAlltoAll";
    case Collective::Gather: return "ncclGather";
    case Collective::Scatter: return "ncclScatter";
    case Collective::SendRecv: return sends ? "ncclSend" : "ncclRecv";
    default: return name_of(collective);
  }
}

// A process has one real NCCL, so the addresses are looked up once.
void* function_address(const Library& library, Collective collective, bool sends) {
  static const auto addresses = [&library] {
    std::array<std::array<void*, 2>, kCollectives> all{};
    for (size_t each = 0; each < all.size(); ++each) {
      const auto named = static_cast<Collective>(each);
      all.at(each) = {library.function(function_name(named, false)), library.function(function_name(named, true))};
    }
    return all;
  }();
  return addresses.at(static_cast<size_t>(collective)).at(sends ? 1 : 0);
}

}  // namespace

bool has_function(const Library& library, Collective collective) {
  return function_address(library, collective, false) != nullptr;
}

Status run(const Library& library, void* comm, const Call& call) {
  const char* const name = function_name(call.collective, call.sends);
  void* const address = function_address(library, call.collective, call.sends);
  if (address == nullptr) return lacks(library, name);
  void* const configured = call.options == nullptr ? nullptr : library.function((std::string(name) + "Config").c_str());
  const auto with = [&]<class... Arguments>(Arguments... arguments) {
    if (configured != nullptr) {
      const auto function = reinterpret_cast<int (*)(Arguments..., void*, void*, const void*)>(configured);
      return status_of(library, name, function(arguments..., comm, call.stream, call.options.get()));
    }
    const auto function = reinterpret_cast<int (*)(Arguments..., void*, void*)>(address);
    return status_of(library, name, function(arguments..., comm, call.stream));
  };
  const int type = static_cast<int>(call.type);
  switch (call.collective) {
    case Collective::AllReduce:
    case Collective::ReduceScatter: return with(call.send, call.recv, call.count, type, call.op);
    case Collective::Reduce: return with(call.send, call.recv, call.count, type, call.op, call.root);
    case Collective::AllGather:
    case Collective::AllToAll: return with(call.send, call.recv, call.count, type);
    case Collective::SendRecv: return with(call.sends ? call.send : call.recv, call.count, type, call.root);
    default: return with(call.send, call.recv, call.count, type, call.root);
  }
}

Status status_of(const Library& library, const char* function, int result) {
  if (result == 0) return {};
  const auto error_string = reinterpret_cast<const char* (*)(int)>(library.function("ncclGetErrorString"));
  const auto last_error = reinterpret_cast<const char* (*)(void*)>(library.function("ncclGetLastError"));
  const char* const text = error_string == nullptr ? nullptr : error_string(result);
  const char* const more = last_error == nullptr ? nullptr : last_error(nullptr);
  std::string message =
      std::string(function) + ", by NCCL " + version_text(library.version()) + " (" + library.path() + "): ";
  message += text == nullptr ? std::to_string(result) : text;
  if (more != nullptr && *more != '\0') message += std::string("; ") + more;
  return {static_cast<Code>(result), std::move(message)};
}

Status lacks(const Library& library, const char* function) {
  return Status::usage(std::string(function) + ": the real NCCL lacks this function (version code " +
                       std::to_string(library.version()) + ", " + library.path() +
                       "): name a newer one in THESEUS_NCCL");
}

}  // namespace theseus::nccl
