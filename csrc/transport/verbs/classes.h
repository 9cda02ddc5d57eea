// The class of the queue pair that carries traffic with a mark.
#pragma once

#include "base/env.h"
#include "base/rdma/fabric_classes.h"
#include "priority/coflow.h"

namespace theseus::verbs {

// Without a priority, or without the site's table, traffic stays in its own class. As in NCCL, NCCL_IB_TC goes before
// the class that the program gave its communicator.
inline FabricClass class_of(Mark mark) {
  FabricClass own{static_cast<uint8_t>(settings::ib_tc()), static_cast<uint8_t>(settings::ib_sl())};
  if (!is_set("NCCL_IB_TC")) own.traffic_class = mark.own_class;
  return mark.has_priority() ? fabric_classes().of(mark.priority, own) : own;
}

}  // namespace theseus::verbs
