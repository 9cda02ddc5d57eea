// The rule by which plans and transfers leave out a slow NIC.
#pragma once

namespace theseus {

// Whether a NIC with the fraction `speed` of its speed should carry nothing: its last message would end long after all
// others, and its speed may be overestimated. It stays if the `part` that it adds to `total`, the capacity of all NICs
// that could carry the traffic, is worth that risk.
constexpr bool is_dispensable(double speed, double part, double total) {
  constexpr double kWeakSpeed = 0.2;
  constexpr double kDispensablePart = 0.05;
  return speed < kWeakSpeed && part < kDispensablePart * (total - part);
}

}  // namespace theseus
