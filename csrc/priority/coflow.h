// A coflow, the traffic of one communication step, ranks by when its result is needed.
//
// Keys order the coflows of one job, lower first: by iteration, then micro-batch, then position in the pass, then type.
// Expert and pipeline traffic, and parameters gathered just in time, block the layer that they belong to. Data-parallel
// traffic (gradients, and the parameters gathered after the step) blocks nothing until micro-batch 0 of the next
// iteration reaches its layer, so it is placed there, just before that layer's traffic. So inside an iteration the
// order is (micro-batch, type, layer) with data-parallel traffic last, as in Hermod (Wan et al., SIGCOMM 2025, table
// 1). At the iteration's edge, the first layer's data-parallel traffic precedes the next iteration's first coflows, and
// the second layer's follows them.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <string_view>

namespace theseus {

enum class CoflowType : uint8_t {
  None,
  Ep,     // expert parallel: all-to-all of a mixture-of-experts layer
  Pp,     // pipeline parallel: activations and their gradients, from stage to stage
  Dp,     // data parallel: gradients, and parameters gathered after the step
  Param,  // parameters gathered just before a layer computes (ZeRO-3, FSDP)
};

// As callers write them; by number.
inline constexpr std::array<std::string_view, 5> kCoflowTypeNames = {"none", "ep", "pp", "dp", "param"};

constexpr std::optional<CoflowType> coflow_type_of(std::string_view name) {
  for (size_t i = 0; i < kCoflowTypeNames.size(); ++i) {
    if (name == kCoflowTypeNames[i]) return static_cast<CoflowType>(i);
  }
  return std::nullopt;
}

enum class Pass : uint8_t { Unknown, Forward, Backward };

// The caller's description of a request. Every field is optional (-1, None). A tag with fewer fields sorts behind those
// with more, and an untagged request sorts behind all of its iteration but before its data-parallel traffic.
struct CoflowTag {
  int32_t iteration = -1;    // counted from 0; -1: the first
  int32_t micro_batch = -1;  // counted from 0 in each iteration; of data-parallel traffic it is not looked at
  int32_t layer = -1;        // counted from 0 over all stages; of a bucket of gradients the lowest
  CoflowType type = CoflowType::None;
  Pass pass = Pass::Unknown;  // as Forward; backward a higher layer comes first. Not looked at of data-parallel traffic

  friend bool operator==(const CoflowTag&, const CoflowTag&) = default;
};

// The micro-batches and layers that keys distinguish; higher ones share the last position.
inline constexpr uint32_t kMaxMicroBatches = (1u << 14) - 1;
inline constexpr uint32_t kMaxLayers = (1u << 14) - 1;

namespace coflow_bits {

// From the lowest bit: type 3, layer 14, pass 1, micro-batch 14, iteration 32.
inline constexpr int kLayer = 3;
inline constexpr int kBackward = 17;
inline constexpr int kMicroBatch = 18;
inline constexpr int kIteration = 32;

// Behind all that are given, if it is not.
constexpr uint64_t place(int32_t number, uint32_t most) {
  return number < 0 ? most : std::min(static_cast<uint32_t>(number), most - 1);
}

// Among coflows of one layer of a micro-batch: in the order in which the layer needs them.
constexpr uint64_t rank_of(CoflowType type) {
  switch (type) {
    case CoflowType::Dp: return 0;
    case CoflowType::Param: return 1;
    case CoflowType::Ep: return 2;
    case CoflowType::Pp: return 3;
    default: return 4;
  }
}

}  // namespace coflow_bits

// The total order, lower first. Equal keys are equally urgent.
constexpr uint64_t coflow_key(const CoflowTag& tag) {
  using namespace coflow_bits;
  uint64_t iteration = static_cast<uint64_t>(std::max(tag.iteration, 0));
  uint64_t layer = place(tag.layer, kMaxLayers);
  uint64_t micro_batch = place(tag.micro_batch, kMaxMicroBatches);
  // An unknown layer stands behind both passes.
  uint64_t backward = tag.pass == Pass::Backward || tag.layer < 0 ? 1 : 0;
  if (tag.type == CoflowType::Dp) {
    ++iteration;
    micro_batch = backward = 0;
  } else if (tag.pass == Pass::Backward && tag.layer >= 0) {
    layer = kMaxLayers - 1 - layer;
  }
  return iteration << kIteration | micro_batch << kMicroBatch | backward << kBackward | layer << kLayer |
         rank_of(tag.type);
}

// The fields of a key.
constexpr bool is_data_parallel(uint64_t key) { return (key & ((1u << coflow_bits::kLayer) - 1)) == 0; }
constexpr int micro_batch_of(uint64_t key) {  // not of data-parallel traffic
  return static_cast<int>(key >> coflow_bits::kMicroBatch & kMaxMicroBatches);
}
constexpr int layer_of(uint64_t key) {  // of data-parallel traffic and forward passes
  return static_cast<int>(key >> coflow_bits::kLayer & kMaxLayers);
}

// How far the order goes. Which micro-batch is served first matters little where ranks take them in a fixed order
// anyway, and can delay the result that another stage waits for: on pipelines of many stages, ByType is never slower
// than sharing (the benchmark hermod_sim).
enum class CoflowOrder : uint8_t {
  ByType,        // what holds up a computation shares links; data-parallel traffic goes behind it, by layer
  ByMicroBatch,  // the whole key, as the paper has it
};

// A key as that order has it. Untagged requests keep their place.
constexpr uint64_t key_in(CoflowOrder order, uint64_t key) {
  using namespace coflow_bits;
  const uint64_t type = key & ((1u << kLayer) - 1);
  if (order == CoflowOrder::ByMicroBatch || type == rank_of(CoflowType::Dp) || type == rank_of(CoflowType::None))
    return key;
  return key >> kIteration << kIteration | rank_of(CoflowType::Param);
}

// Of two nested tags of one request, the inner one wins, field by field.
constexpr CoflowTag merged(const CoflowTag& outer, const CoflowTag& inner) {
  return {
      .iteration = inner.iteration >= 0 ? inner.iteration : outer.iteration,
      .micro_batch = inner.micro_batch >= 0 ? inner.micro_batch : outer.micro_batch,
      .layer = inner.layer >= 0 ? inner.layer : outer.layer,
      .type = inner.type != CoflowType::None ? inner.type : outer.type,
      .pass = inner.pass != Pass::Unknown ? inner.pass : outer.pass,
  };
}

// What packets tell the switches.
struct Mark {
  static constexpr uint8_t kNoPriority = 0xff;

  uint8_t priority = kNoPriority;  // a DSCP from CS0, the lowest priority, to CS5 (marks.h)
  uint8_t own_class = 0;           // the program's traffic class (DSCP times 4, plus ECN), which a priority replaces

  constexpr bool has_priority() const { return priority != kNoPriority; }
  // Over TCP: the upper six bits of IPv4's TOS and IPv6's traffic class.
  constexpr uint8_t dscp() const { return has_priority() ? priority : static_cast<uint8_t>(own_class >> 2); }
  friend bool operator==(const Mark&, const Mark&) = default;
};

// A request's priority on a NIC. Jobs of a higher level go before those of a lower one, jobs of one level share, and
// inside a job the lower key goes first.
struct Urgency {
  uint32_t job = 0;               // which job, among those of this host
  int job_level = 0;              // from LEVELLER; 0 is the lowest, and the level of an unranked job
  uint64_t key = coflow_key({});  // by default that of an untagged request
  Mark mark = {};

  friend bool operator==(const Urgency&, const Urgency&) = default;
};

}  // namespace theseus
