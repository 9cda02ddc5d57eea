// Turns the coflow tags of one communicator's calls into the urgency of its connections.
#pragma once

#include <atomic>

#include "ranks/priority/coflow.h"
#include "ranks/priority/named_types.h"

namespace theseus {

class CallPriority {
 public:
  // `name`: the communicator's.
  explicit CallPriority(const std::string& name) : by_name_(coflow_type_by_name(name)) {}

  // Sets the type of calls whose own tag has none. From any thread, as is tag_of_call().
  Status bind(CoflowType type) {
    if (type > CoflowType::Param) {
      return Status::argument("there is no coflow type " + std::to_string(static_cast<int>(type)));
    }
    type_.store(type, std::memory_order_relaxed);
    if (type != CoflowType::None) use_coflows();
    return {};
  }
  // The tag of a call that this thread makes now.
  CoflowTag tag_of_call() const {
    CoflowType type = type_.load(std::memory_order_relaxed);
    if (type == CoflowType::None && by_name_ != nullptr) type = by_name_->load(std::memory_order_relaxed);
    return merged({.type = type}, current_coflow());
  }

  // Makes urgency() that of `tag`. Both under the communicator's lock.
  void update(const CoflowTag& tag) {
    if (!ranking_.current()) [[unlikely]]
      ranking_ = Ranking();
    urgency_ = ranking_.of(coflow_key(tag));
  }
  const Urgency& urgency() const { return urgency_; }

 private:
  std::atomic<CoflowType> type_{CoflowType::None};
  const std::shared_ptr<const std::atomic<CoflowType>> by_name_;
  Ranking ranking_;
  Urgency urgency_;
};

}  // namespace theseus
