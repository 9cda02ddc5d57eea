// An algorithm: which chunk moves where, independent of thread blocks, slots and kernels.
//
// The data of a collective is cut into `chunks` pieces of one data space:
//   AllReduce, Broadcast, Reduce   count elements, cut into `chunks`; input and output both cover all of it
//   AllGather, Gather              ranks * count elements; chunks = ranks * k; rank r's input is chunks [r*k, (r+1)*k)
//   ReduceScatter, Scatter         ranks * count elements; chunks = ranks * k; rank r's output is chunks [r*k, (r+1)*k)
//   AllToAll                       chunk (s * ranks + d) goes from input block d of rank s to output block s of rank d
// A chunk starts where the collective puts it (Input of the ranks that contribute it). A transfer takes the source's
// current version of the chunk; Copy replaces the destination's version, Reduce combines both.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "base/types.h"

namespace theseus {

enum class TransferOp : uint8_t { Copy, Reduce };

// `step` orders transfers of the same chunk: a transfer reads what all transfers of smaller steps left.
// Reduces that arrive at one rank for one chunk in the same step are folded in order of their lowest contributing
// rank, the rank's own value among them, so that the result's bits do not depend on who arrives first. For a
// topology with FixedOrder::Tree they are added as that tree adds those lowest ranks.
struct Transfer {
  int32_t src;
  int32_t dst;
  int32_t step;
  int32_t chunk;
  TransferOp op = TransferOp::Copy;
  int16_t rail = -1;  // -1: the engine's default for the pair (rail = chunk index modulo rails)
  // Separable algorithms only, where a rank cannot work it out: the lowest rank that has contributed to what is sent.
  int32_t lowest = -1;
};

inline constexpr int kAllRanks = -1;

struct Algorithm {
  std::string name;  // "ring"
  Collective collective = Collective::AllReduce;
  int ranks = 1;
  int chunks = 1;
  int root = 0;  // Broadcast, Reduce, Gather, Scatter
  std::vector<Transfer> transfers;
  // A rank's plan follows from its own transfers alone: operands are ordered by Transfer::lowest, or else by their
  // sending ranks; no instructions are fused, and no rank sends and receives a chunk in the same step.
  bool separable = false;
  int rank = kAllRanks;  // of a separable algorithm: `transfers` holds only those from and to this rank
  // No connection has more than two messages in one step, so a single TB may do a step's sends before its receives.
  bool sends_first = false;
  int most_far_connections = 0;  // of a separable algorithm: no rank has more with other hosts
};

}  // namespace theseus
