// The local sums of an order (schedule/fixed_order.h) on a fabric: sets of ranks that add their values inside their
// host. A rank holds one value of a chunk, so where a host has several such sets, each uses only its own ranks' lanes.
// Where every host has one, they have the numbers of their hosts.
#pragma once

#include <span>
#include <vector>

#include "compiler/algorithms/multilevel/fabric.h"
#include "schedule/fixed_order.h"

namespace theseus {

class LocalSums {
 public:
  LocalSums(const Fabric& fabric, FixedOrder order, const std::vector<int>& host_of_rank);

  int size() const { return static_cast<int>(ranks_.size()); }
  const std::vector<int>& ranks_of(int sum) const { return ranks_[sum]; }
  int sum_of(int rank) const { return sum_of_[rank]; }
  std::vector<HostGroup> groups() const { return group_sums(order_, ranks_); }
  // By lane: the rank of this sum that serves it, or -1. At least one of the host's own lanes has one.
  std::span<const int> gateways(int sum) const { return gateways_[sum]; }
  // The part of its host's work that it should do.
  double weight(int sum) const { return weights_[sum]; }

 private:
  const FixedOrder order_;
  const std::vector<std::vector<int>> ranks_;
  std::vector<int> sum_of_;
  std::vector<std::vector<int>> gateways_;
  std::vector<double> weights_;
};

}  // namespace theseus
