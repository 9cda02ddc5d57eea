// How the ranks of a communicator to be find each other.
//
// A unique id holds addresses and a 128-bit nonce. The process that created it serves it on its watch thread: every
// rank sends its blob, and when all have arrived, each rank gets all blobs in rank order, and the communicator's id.
// Any failure (a duplicate rank, another number of ranks, a used id, ranks that never come, a rank that dies) reaches
// all joined ranks in bounded time, in a message that names the ranks. If THESEUS_JOIN_SECRET is set, rank and server
// prove to each other that they have it (bootstrap/rendezvous/rendezvous_wire.h).
#pragma once

#include <string>
#include <vector>

#include "base/clock.h"
#include "base/env.h"
#include "base/ids.h"
#include "base/result.h"
#include "bootstrap/address.h"
#include "bootstrap/rendezvous/rendezvous_wire.h"

namespace theseus {

// A fresh id, served by this process, whatever NCCL_COMM_ID is: for callers that pass the id on themselves.
// `gloo_names`: see control_addresses().
Result<UniqueId> create_fresh_unique_id(const std::string& gloo_names = "",
                                        const std::string& secret = settings::join_secret());
// The same; but with NCCL_COMM_ID set, the id of that address and this job, which rank 0 serves.
Result<UniqueId> create_unique_id(const std::string& secret = settings::join_secret());

// The id that every rank derives alike, from a nonce they share and the server addresses (ProcessServer::addresses())
// of the process that is to serve: for split and shrink. Needs no call on the serving side, but its ProcessServer
// running with start_rendezvous_service() done (any rendezvous() call does that). May be used again after it is
// complete.
UniqueId derive_unique_id(const Id128& nonce, const std::vector<Address>& addresses);

// Lets the process that serves `id` be the job's root (note_root()).
void note_root_of(const UniqueId& id);

// Makes this process answer for derived ids. Idempotent.
Status start_rendezvous_service();

struct RendezvousResult {
  CommId communicator;             // fresh, the same on all ranks
  std::vector<std::string> blobs;  // by rank
};

struct JoinTerms {
  std::string secret = settings::join_secret();
  // The rank's seat goes to its newest process until all seats are taken, so neither its end nor a second process of
  // its number fails the others. Once no other rank is missing, a seat may stay empty for THESEUS_HEARTBEAT_TIMEOUT.
  bool may_restart = false;
};

// Joins as `rank` of `ranks` and waits for the others. The deadline bounds the wait; it may carry a cancel flag.
// InvalidArgument: bad rank, ranks, blob, id. InvalidUsage: id used before, rank twice, other number of ranks, aborted.
// RemoteError: the serving process or a rank is gone. Timeout: names the ranks that did not join.
Result<RendezvousResult> rendezvous(const UniqueId& id, int rank, int ranks, const std::string& blob,
                                    const Deadline& deadline, const JoinTerms& terms = {});

// Instead of rendezvous(), for a rank that cannot start: the others get `failure` and do not wait for it. Best effort,
// for a few seconds at most.
void report_failed_start(const UniqueId& id, int rank, int ranks, const Status& failure, const Deadline& deadline,
                         const std::string& secret = settings::join_secret());

}  // namespace theseus
