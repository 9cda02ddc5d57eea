#include "ranks/priority/running_call.h"

#include <algorithm>
#include <mutex>
#include <new>
#include <utility>
#include <vector>

#include "base/os/page_size.h"
#include "base/os/per_process.h"

namespace theseus {
namespace {

// A name has this bit, 22 bits of a hash, and the communicator's own class. Two communicators whose hashes collide
// only mix their priorities.
constexpr int kIsName = 1 << 30;
constexpr int kOwnClassBits = 8;

// A code is 0 without a type, from 1 on a micro-batch, and from kFirstLayerCode on a layer of data-parallel traffic.
constexpr int kFirstLayerCode = 128;
constexpr int kUnknownPlace = 126;

struct CallBytes {
  struct Use {
    int name = 0;
    std::weak_ptr<RunningCall> call;
  };
  const std::span<uint8_t> memory{new (std::align_val_t{page_bytes()}) uint8_t[page_bytes()](), page_bytes()};
  std::mutex mutex;       // guards `uses`
  std::vector<Use> uses;  // by byte
};

CallBytes& call_bytes() {
  return per_process([] { return new CallBytes; });
}

bool is_name(int traffic_class) { return traffic_class >= kIsName; }

}  // namespace

int RunningCall::name_for(const CommId& communicator, uint8_t own_class) {
  // NCCL logs the number, and the id is a secret.
  const auto hash = static_cast<int>(derive_id(communicator, "running call").low % (kIsName >> kOwnClassBits));
  return kIsName | hash << kOwnClassBits | own_class;
}

std::shared_ptr<RunningCall> RunningCall::named(int traffic_class) {
  if (!is_name(traffic_class)) return nullptr;
  const int name = traffic_class >> kOwnClassBits;
  CallBytes& all = call_bytes();
  const std::lock_guard lock(all.mutex);
  for (const CallBytes::Use& use : all.uses) {
    if (std::shared_ptr<RunningCall> known = use.name == name ? use.call.lock() : nullptr) return known;
  }
  const auto unused = std::ranges::find_if(all.uses, [](const CallBytes::Use& use) { return use.call.expired(); });
  const auto index = static_cast<size_t>(unused - all.uses.begin());
  if (index == all.memory.size()) return nullptr;
  all.uses.resize(std::max(all.uses.size(), index + 1));
  all.memory[index] = code_of({});
  auto made = std::make_shared<RunningCall>(&all.memory[index]);
  all.uses[index] = {name, made};
  return made;
}

std::span<uint8_t> RunningCall::memory() { return call_bytes().memory; }

uint8_t RunningCall::code_of(const CoflowTag& tag) {
  const auto place = [](int32_t number) { return number < 0 ? kUnknownPlace : std::min(number, kUnknownPlace - 1); };
  if (tag.type == CoflowType::Dp) return static_cast<uint8_t>(kFirstLayerCode + place(tag.layer));
  return tag.type == CoflowType::None && tag.micro_batch < 0 ? 0 : static_cast<uint8_t>(1 + place(tag.micro_batch));
}

CoflowTag RunningCall::tag_of(uint8_t code) {
  const auto number = [](int place) { return place >= kUnknownPlace ? -1 : place; };
  if (code >= kFirstLayerCode) return {.layer = number(code - kFirstLayerCode), .type = CoflowType::Dp};
  return code == 0 ? CoflowTag{} : CoflowTag{.micro_batch = number(code - 1), .type = CoflowType::Ep};
}

ConnectionPriority::ConnectionPriority(int traffic_class)
    : call_(RunningCall::named(traffic_class)),
      own_class_(is_name(traffic_class) || std::in_range<uint8_t>(traffic_class) ? static_cast<uint8_t>(traffic_class)
                                                                                 : uint8_t{0}) {}

bool ConnectionPriority::follow() {
  const uint8_t code = call_ == nullptr ? 0 : call_->code();
  const int32_t iteration = current_iteration();
  if (code == code_ && iteration == iteration_ && ranking_.current()) return false;
  if (!ranking_.current()) ranking_ = Ranking();
  code_ = code;
  iteration_ = iteration;
  Urgency now = ranking_.of(coflow_key(merged({.iteration = iteration}, RunningCall::tag_of(code))));
  now.mark.own_class = own_class_;
  return std::exchange(urgency_, now) != now;
}

}  // namespace theseus
