// Makes NCCL write the whole result of an Avg or PreMulSum on a communicator of one rank.
//
// From 2.19 until 2.29.7, that kernel rounds each thread block's share down, so up to 31 last elements can be left out.
#pragma once

#include "drivers/nccl/calls.h"

namespace theseus::nccl {

// As run(). A call that would lose elements becomes two that lose none.
Status run_on_one_rank(const Library& library, void* comm, const Call& call);

// For a plugin, which cannot change a call. Says once that this version has the fault, if it does.
void warn_of_one_rank_fault(int version);

}  // namespace theseus::nccl
