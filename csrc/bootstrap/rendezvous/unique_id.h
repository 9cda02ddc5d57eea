// The contents of a unique id's 128 bytes.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "bootstrap/address.h"

namespace theseus {

enum class IdKind : uint32_t {
  Fresh = 0,    // random, registered with the process that made it, good for one communicator
  Derived = 1,  // every rank computes it; the first joiner opens it, and the serving process may come late
  Fixed = 3,    // derived from NCCL_COMM_ID and the job's name; rank 0 listens at that address
};

struct IdContent {
  Id128 nonce;
  IdKind kind = IdKind::Fresh;
  std::vector<Address> addresses;  // of the serving process; the first two are kept
};

inline constexpr const char* kMixedJobRemedy =
    "start every rank under Theseus, or none (a launcher that starts ranks on other hosts must run each as "
    "`theseus run -- PROGRAM`)";

// The number by which a rank of the real NCCL refers to this id (bootstrap/nccl_hello.h).
uint64_t nccl_magic_of(const IdContent& content);

UniqueId encode_unique_id(const IdContent& content);
// InvalidArgument: the bytes are not a unique id of this library.
Result<IdContent> decode_unique_id(const UniqueId& id);

// Distinguishes jobs that use one NCCL_COMM_ID: THESEUS_JOB_ID, else the launchers' job ids, as "NAME=value ...". Empty
// if the job has no name.
std::string job_name();

// The id of NCCL_COMM_ID, which every process of a job computes alike. Waits for the host name to resolve, at most
// THESEUS_INIT_TIMEOUT. InvalidArgument: the setting is not host:port, or its name never resolved.
Result<IdContent> fixed_id();

}  // namespace theseus
