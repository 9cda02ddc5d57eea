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

  // Sets the type of calls whose own tag has none. From any thread, as are the next two.
  Status bind(CoflowType type) {
    if (type > CoflowType::Param) {
      return Status::argument("there is no coflow type " + std::to_string(static_cast<int>(type)));
    }
    type_.store(type, std::memory_order_relaxed);
    if (type != CoflowType::None) use_coflows();
    return {};
  }
  CoflowType bound() const {
    const CoflowType type = type_.load(std::memory_order_relaxed);
    return type == CoflowType::None && by_name_ != nullptr ? by_name_->load(std::memory_order_relaxed) : type;
  }
  // The tag of a call that this thread makes now.
  CoflowTag tag_of_call() const { return merged({.type = bound()}, current_coflow()); }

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
