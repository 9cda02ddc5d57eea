// The site's net plugin, in one form for all versions of the interface.
#pragma once

#include <algorithm>
#include <atomic>
#include <climits>
#include <functional>
#include <string>
#include <vector>

#include "net_plugin/abi.h"
#include "net_plugin/end.h"
#include "net_plugin/site/lingering.h"

namespace theseus::nccl_net::site {

struct Nic {
  int device = 0;
  std::string name;
  std::vector<int> parts;
  int megabits = 0;
  int max_grouped = 0;
  bool offloads = false;
  bool uses_rdma = false;  // as far as its properties tell
};

struct Plugin;

// The plugin as one communicator uses it.
struct Access {
  const Plugin* plugin = nullptr;
  void* context = nullptr;
  CommunicatorConfig config = {};
};

struct Plugin {
  // The table is initialised, and outlives this.
  template <class Table>
  explicit Plugin(const Table& table) : name(table.name), count_devices(table.count_devices) {
    count_devices(&physical_);
    describe = [&table](int device) { return nic_of(table.properties, device); };
    if constexpr (requires { table.data_path; }) {
      set_up = table.data_path.set_up;
      finish = table.data_path.finish;
      later = &table.data_path;
    } else {
      set_up = table.set_up;
      finish = table.finish;
      version_8 = &table;
    }
    if constexpr (requires { table.finalize; }) {
      finalize = [&table](void* context) {
        finalize_after_lingering(context, [&table, context] { table.finalize(context); });
        return Code::Success;
      };
      set_attributes = table.set_attributes;
      listen = [&table](Access& by, auto... rest) { return table.listen(by.context, rest...); };
      connect = [&table](Access& by, auto... rest) { return table.connect(by.context, rest...); };
    } else {
      listen = [&table](Access&, auto... rest) { return table.listen(rest...); };
      if constexpr (requires { table.data_path; }) {
        connect = [&table](Access& by, int device, auto... rest) { return table.connect(device, &by.config, rest...); };
      } else {
        connect = [&table](Access&, auto... rest) { return table.connect(rest...); };
      }
    }
  }

  // Why it cannot be wrapped; empty if it can.
  std::string obstacle() const;
  // This device, and then those that can relieve it: at most kMaxPaths.
  Result<std::vector<Nic>> nics_from(int device) const;

  // NCCL takes all devices of a plugin that it has just loaded for physical ones, but the site's library stays loaded.
  // So the fused devices of an earlier load are hidden until NCCL asks for them again.
  void hide_fused() const { shown_ = physical_; }
  Code count_shown(int* count) const;
  Code fuse(int* device, int* count_and_parts) const;

  std::string name;
  Code (*count_devices)(int* count);
  std::function<Result<Nic>(int device)> describe;
  std::function<Code(Access&, int device, void* handle, void** listener)> listen;
  std::function<Code(Access&, int device, void* handle, void** sender, void** offload)> connect;
  AcceptAndRegister set_up = {};
  TestAndClose finish = {};
  const Plugin8* version_8 = nullptr;  // either this or the next, to send and receive
  const DataPath* later = nullptr;
  std::function<Code(void* context)> finalize;
  Code (*set_attributes)(void* context, void* attributes) = nullptr;

 private:
  template <class Properties>
  static Result<Nic> nic_of(Code (*get)(int, Properties*), int device) {
    Properties found{};
    if (const Code code = get(device, &found); code != Code::Success) {
      return Status(code, "the site's plugin does not describe its device " + std::to_string(device));
    }
    Nic nic{device, found.name == nullptr ? "" : found.name, {device}, found.megabits, found.max_grouped};
    nic.offloads = found.offload_kind != 0;
    nic.uses_rdma = found.memory_kinds != kHostMemory || found.registers_globally != 0;
    if constexpr (requires { found.parts; }) {
      const auto count = std::min<ptrdiff_t>(found.part_count, std::ssize(found.parts));
      if (count > 0) nic.parts.assign(found.parts, found.parts + count);
    }
    return nic;
  }

  int physical_ = 0;
  mutable std::atomic<int> shown_{INT_MAX};
};

}  // namespace theseus::nccl_net::site
