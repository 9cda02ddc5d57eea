#include "compiler/algorithms/multilevel/local_sums.h"

#include <algorithm>

namespace theseus {
namespace {

std::vector<int> gateways_among(const Fabric& fabric, const std::vector<int>& ranks) {
  std::vector<int> gateways(fabric.lanes_with_backups());
  for (int lane = 0; lane < fabric.lanes_with_backups(); ++lane) {
    gateways[lane] = fabric.gateway_between(ranks.front(), ranks.back(), lane);
  }
  // A host with more NICs than others has ranks without a lane. Their NICs stand in for those of the lanes.
  const std::span<int> own = std::span(gateways).first(fabric.lanes());
  if (std::ranges::max(own) >= 0) return gateways;
  for (size_t lane = 0; lane < own.size(); ++lane) own[lane] = ranks[lane % ranks.size()];
  return gateways;
}

}  // namespace

LocalSums::LocalSums(const Fabric& fabric, FixedOrder order, const std::vector<int>& host_of_rank)
    : order_(order), ranks_(local_sums(order, host_of_rank)), sum_of_(host_of_rank.size()) {
  std::vector<double> totals(fabric.hosts());
  for (int sum = 0; sum < size(); ++sum) {
    const std::vector<int>& ranks = ranks_[sum];
    const int host = fabric.host_of(ranks[0]);
    for (const int rank : ranks) sum_of_[rank] = sum;
    gateways_.push_back(gateways_among(fabric, ranks));
    double speed = 0, lanes = 0;
    for (int lane = 0; lane < fabric.lanes(); ++lane) {
      if (gateways_[sum][lane] < 0) continue;
      speed += 1 / fabric.cost(host, lane);
      ++lanes;
    }
    totals[host] += weights_.emplace_back(static_cast<double>(ranks.size()) * speed / lanes);
  }
  for (int sum = 0; sum < size(); ++sum) weights_[sum] /= totals[fabric.host_of(ranks_[sum][0])];
}

}  // namespace theseus
