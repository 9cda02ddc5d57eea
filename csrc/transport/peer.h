// The record that each rank of a communicator sends to all others at the rendezvous.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "bootstrap/address.h"
#include "schedule/topology.h"
#include "transport/attachment.h"

namespace theseus {

// Under THESEUS_DEVICE=auto: what a rank can do on its GPU. Its `device` is host until the ranks have chosen.
struct GpuOffer {
  bool made = false;           // false: it has no GPU in use
  bool needed = false;         // its caller has named the GPU, or has passed memory of it
  bool passed = false;         // `theseus check`; also true where its verdict does not matter
  std::string failure;         // of that check; empty: it has passed, or not run
  int32_t nccl_version = 0;    // of its real NCCL; 0: there is none
  bool may_share_gpu = false;  // that NCCL takes several ranks on one GPU
  bool tunes = false;          // its settings ask for the tuner
  uint8_t announced = 0;       // a bit for each choice that earlier communicators of its process have printed
  bool shares_memory = true;   // replaces Peer::shared_memory if this library's kernels run
};

struct RdmaOffer {
  bool usable = false;    // each of its rails has an RDMA port
  bool required = false;  // THESEUS_NET=verbs
  bool expected = false;  // its host has RDMA devices, and no setting turns them off
  std::string why_not;
  std::vector<Attachment> ports = {};  // by rail, if `usable`
};

// The settings of a rank that concern all ranks (ranks/agreed_settings.h).
struct WantedSettings {
  std::string algo;
  std::string algo_variable;  // THESEUS_ALGO or NCCL_ALGO
  std::string scheduling = "auto";
  std::string deterministic = "0";
  uint32_t fallback = 0;  // a bit for each Collective
  bool tunes = false;
};

struct Peer {
  std::string host;                     // host_identity(): ranks with the same one share memory
  std::string domain;                   // sharing_domain()
  std::string network;                  // network_identity()
  std::string host_name;                // for messages
  std::string job;                      // the process's job name, or else THESEUS_JOB_ID; may be empty
  std::string job_setting;              // THESEUS_JOB_ID
  bool job_is_given = false;            // the user has chosen that name, and it is not to merge with another
  bool job_has_begun = false;           // an earlier communicator has that name
  int32_t pid = 0;                      // means nothing outside `pid_namespace`
  Id128 process;                        // random, one per process
  uint64_t pid_namespace = 0;           // its inode; 0: unknown
  std::string unix_name;                // its ProcessServer's Unix listener
  std::vector<Address> server;          // its ProcessServer's addresses
  Address loopback;                     // its ProcessServer's; may be invalid
  std::string gloo_names;               // CommConfig's
  double patience = 0;                  // CommConfig's
  std::vector<Address> rails;           // where it listens on each rail
  std::vector<NicId> nics;              // by rail
  std::vector<Attachment> attachments;  // by rail
  uint32_t backups = 0;                 // the last rails, which are other ranks' NICs (process_nics.h)
  uint32_t memory_tag = 0;              // high half of the ids of its shared allocations
  uint32_t slot_bytes = 0;              // as its settings ask; the smallest wins
  uint32_t slots = 0;
  bool shared_memory = true;    // false: THESEUS_SHM=0
  bool cross_memory = true;     // false: THESEUS_CMA=0
  std::string core_mask;        // cores it may run on
  int32_t core_quota = 0;       // cores that it may use at a time; 0: no limit
  uint64_t probe = 0;           // address of `process` there, to test whether its memory can be read
  std::string device = "host";  // where its buffers are: host, cuda or cuda-emu
  std::string device_uuid;      // of its GPU; empty on the host
  GpuProfile gpu;               // of its GPU alone, and its own settings
  int32_t multiprocessors = 0;  // of its GPU
  GpuOffer offer;
  RdmaOffer rdma;
  WantedSettings wanted;
  bool adapts = false;     // THESEUS_ADAPT; a communicator agrees on contexts where all its ranks do
  bool real_nccl = false;  // THESEUS_NET: if all ranks set it, a multi-host communicator uses the real NCCL
  bool forwards = false;   // CommConfig's

  size_t own_rails() const { return rails.size() - backups; }
};

// Whether `own` reaches `peer` over loopback. Such ranks do not depend on an outside address, which may change.
bool shares_loopback(const Peer& own, const Peer& peer);
// Where `own` reaches the ProcessServer of `peer`.
std::vector<Address> server_of(const Peer& own, const Peer& peer);

std::string encode(const Peer& peer);
Result<Peer> decode_peer(const std::string& bytes);
// Renames the host of ranks that cannot share memory with the first rank of that host (another user, or a container
// with its own network), so that they use TCP.
void separate_domains(std::vector<Peer>& peers);
// Whether data between hosts goes over RDMA.
bool uses_verbs(const std::vector<Peer>& peers);

}  // namespace theseus
