// Whether this process can give the real NCCL the net plugin. NCCL looks for plugins once, at its first communicator,
// so the process must decide then whether to install it. It can still leave it unused afterwards.
#pragma once

#include <mutex>
#include <optional>
#include <string>
#include <unordered_set>

#include "base/ids.h"
#include "drivers/nccl/net_plugin.h"
#include "engines/nccl/real_comm.h"

namespace theseus {

// Thread-safe. The real NCCL is loaded.
class ProcessNetwork {
 public:
  static ProcessNetwork& get();

  // Whether the user's settings name the plugin. NCCL then takes it for all communicators, without a check.
  bool is_named_by_user() const { return is_named_by_user_; }
  // Begins a communicator's choice. An error tells why this process does not use the plugin.
  Result<nccl::NetSurvey> begin(const CommId& id, bool job_spans_hosts);
  // Each begin() is followed by one of the next two. `why`: empty unless the plugin is given up for good.
  RealComm::Network with_plugin(const CommId& id);
  RealComm::Network without_plugin(const CommId& id, const std::string& why, const std::string& programs_name);
  // No later communicator gets the plugin.
  void give_up(const std::string& why);

 private:
  ProcessNetwork();
  void install();

  const bool is_named_by_user_;
  std::mutex mutex_;
  bool has_begun_ = false;
  std::optional<nccl::NetSurvey> survey_;
  Status obstacle_;
  std::unordered_set<CommId> choosing_;  // communicators to which the plugin is on offer
  bool is_installed_ = false;
};

}  // namespace theseus
