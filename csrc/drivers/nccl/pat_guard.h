// Keeps a ReduceScatter with Avg or PreMulSum away from NCCL's PAT algorithm, whose kernel returns the plain sum.
//
// NCCL 2.23 to 2.30 rule that choice out themselves. The cost model of 2.31 lost the rule for communicators with one
// rank on each node, and no release up to 2.32.7 has it back, so all later ones are guarded too.
#pragma once

#include <cstdint>

#include "drivers/nccl/calls.h"

namespace theseus::nccl {

enum class PatGuard : uint8_t {
  None,       // NCCL cannot choose PAT
  Selection,  // the call's algSelection excludes it
  Reduces,    // NCCL's settings override algSelection, so the call becomes one Reduce for each rank
};

// For a communicator that NCCL has just created: its settings files and plugins have then had their
// effect on the environment. `shares_host`: two of its ranks are on one host.
PatGuard pat_guard_for(int version, bool shares_host);

// As run(), on a communicator of `ranks` ranks. Only a scaled ReduceScatter is changed.
Status run_guarded(const Library& library, void* comm, const Call& call, PatGuard guard, int ranks);

// Call before NCCL creates a communicator whose calls go through run_guarded(), with this process's rank in it.
void note_guarded_communicator(int rank);

// For a plugin's init: the version of the NCCL that has loaded it, in which `in_nccl` is an address. 0 if the calls go
// through Theseus, which guards each of them, or if that library does not tell.
int unguarded_version(const void* in_nccl);

// No plugin sees a call's operator, so this turns PAT off in the environment.
void guard_pat_by_environment(int version);

}  // namespace theseus::nccl
