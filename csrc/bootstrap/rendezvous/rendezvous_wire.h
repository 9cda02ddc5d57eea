// The messages of the rendezvous (bootstrap/rendezvous/rendezvous.h), as frames after the Hello:
//
//   service -> Challenge   a fresh random value, and the name of the serving process's job
//   rank    -> Join        a signed JoinRequest
//   service -> Listeners   its addresses, signed, to a rank that has to wait, and again when they change
//   service -> Signature   that of the table, which all ranks share, and
//              Table       a RendezvousTable; or
//              Error       a Status
//
// All after the challenge travels in a FrameSession.
//
// A signature is an HMAC under the join_key() over a random value of the receiver and the message. So the secret never
// travels, and no message can be replayed.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "bootstrap/rendezvous/unique_id.h"

namespace theseus {

inline constexpr size_t kMaxRendezvousBlob = size_t{64} * 1024;
inline constexpr size_t kMaxRendezvousText = 4096;  // labels, job names and messages are cut to this
inline constexpr int kMaxRanks = 65536;

enum RendezvousFrame : uint32_t {
  kRendezvousJoin = 1,
  kRendezvousTable = 2,
  kRendezvousError = 3,
  kRendezvousChallenge = 4,
  kRendezvousSignature = 5,
  kRendezvousListeners = 6
};

struct JoinChallenge {
  Id128 random;
  std::string job;  // job_name(), for messages

  std::string encode() const;
  static Result<JoinChallenge> decode(std::string_view bytes);
};

struct JoinRequest {
  int32_t rank = -1;
  int32_t ranks = 0;
  IdKind kind = IdKind::Fresh;
  Id128 random;              // what the table's signature has to cover
  bool has_secret = false;   // for messages
  bool may_restart = false;  // see JoinTerms
  double timeout = 0;        // seconds left
  double allowed = 0;        // seconds that the caller gave the whole call, for messages
  std::string label;         // "host h, pid p", for messages
  std::string job;           // job_name(), for messages
  std::string blob;
  std::vector<Address> listeners;  // of its process; after a reset, a refusal there shows that it has ended
  Status failure;                  // not ok: this rank cannot start, and joins only to report why

  std::string encode() const;
  static Result<JoinRequest> decode(std::string_view bytes);
};

struct RendezvousTable {
  Id128 seed;                      // of the communicator's id
  std::vector<std::string> blobs;  // by rank

  std::string encode() const;
  static Result<RendezvousTable> decode(std::string_view bytes, int ranks);
};

std::string encode_rendezvous_error(const Status& status);
// Never ok.
Status decode_rendezvous_error(std::string_view bytes);

// Signs the messages of one rendezvous, and names it at the service, so ranks with different secrets never meet.
Id128 join_key(const Id128& nonce, const std::string& secret);

// The payload of Join is a signature and then the message, and so are those of Signature and Table together.
inline constexpr size_t kSignatureBytes = 32;
// `digest`: sha256() of the message, so that one table is hashed once for all ranks.
std::string rendezvous_signature(RendezvousFrame type, const Id128& key, const Id128& random, std::string_view digest);
// The message of a payload; empty where the payload is too short.
std::string_view signed_message(std::string_view payload);
bool has_valid_signature(RendezvousFrame type, const Id128& key, const Id128& random, std::string_view payload);

}  // namespace theseus
