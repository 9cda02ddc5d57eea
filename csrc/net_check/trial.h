// Runs the same sums over NCCL's transport and over the net plugin, and compares their bits and their times.
#pragma once

#include <atomic>
#include <memory>
#include <string>

#include "drivers/nccl/net_plugin.h"
#include "engines/nccl/network/check_message.h"
#include "net_check/sums.h"

namespace theseus::net_check {

// The ranks decide only by values that they have exchanged, so they make the same calls until one fails.
class Trial {
 public:
  // The plugin is installed.
  Trial(cuda::Driver& driver, RealComm::Place place, nccl::NetPlugin& plugin, nccl::NetSurvey survey);

  // `ids`: two of NCCL's.
  CheckMessage run(const std::string& ids);
  // From any thread. After such an error, a kernel waits for good.
  Status network_error() const;

 private:
  // What NCCL has made of a transport's devices.
  struct View {
    std::string nics;
    std::string graphs;
  };

  Status try_all(const std::string& ids);
  Result<View> join(const std::string& id, const std::string& network, std::atomic<RealComm*>& comm);
  Status connect(const std::string& ids);
  // Returns the seconds of the faster transport.
  Result<double> compare_sums(size_t bytes);
  Status grow_sums();
  // False if no rank has a second path.
  Result<bool> await_detours();
  Result<double> time_sum(RealComm& comm);
  Result<double> compare_speeds(double least);
  Status unfit(const std::string& why);

  const RealComm::Place place_;
  nccl::NetPlugin& plugin_;
  const nccl::NetSurvey survey_;
  Sums sums_;
  // Never destroyed: that could wait for a rank that has failed.
  std::atomic<RealComm*> on_nccl_{nullptr};
  std::atomic<RealComm*> on_plugin_{nullptr};
  size_t largest_bytes_ = 0;
  std::string stage_;  // begins the text of a failure
  bool is_unfit_ = false;
  std::string measured_;
};

}  // namespace theseus::net_check
