// The wire format of messages between hosts: this header, then the payload. Little-endian, like all our formats.
//
// A data connection carries the messages of one port. A spare connection (kSpareChannel or below) carries messages of
// other connections, which their headers name, and queries; receipts flow back over it.
#pragma once

#include <cstdint>

#include "priority/coflow.h"
#include "transport/port.h"

namespace theseus {

inline constexpr int kSpareChannel = -1;

struct MessageHeader {
  static constexpr uint32_t kMagic = 0x4d534854;      // "THSM"
  enum Kind : uint32_t { kMessage = 0, kQuery = 1 };  // a query asks for a receipt and has no payload

  uint32_t magic = kMagic;
  uint32_t bytes = 0;     // of the payload
  uint64_t sequence = 0;  // 0, 1, 2... for each port
  uint32_t signature_hash = 0;
  uint32_t rail : 8 = 0;  // Route::pair of the port that the message belongs to; on spare connections only
  uint32_t channel : 24 = 0;
  RequestSignature signature;
  uint32_t kind = kMessage;
  Mark mark = {};  // the receiver marks its acknowledgements with it
  uint8_t reserved[2] = {};
  uint64_t resumed_at = 0;  // in a connection's first message: the bytes that the port's earlier connections took
};
static_assert(sizeof(RequestSignature) == 24);
static_assert(sizeof(MessageHeader) == 64);

// The progress of the receive port (rail, channel).
struct Receipt {
  static constexpr uint32_t kMagic = 0x52534854;  // "THSR"

  uint32_t magic = kMagic;
  uint32_t rail : 8 = 0;
  uint32_t channel : 24 = 0;
  uint64_t complete = 0;  // all messages below have arrived
  uint64_t released = 0;  // all messages below have been consumed
  uint64_t early = 0;     // bit i: message complete + 1 + i has arrived too
  uint64_t read = 0;      // bytes read from the port's own connections; see MessageHeader::resumed_at

  bool operator==(const Receipt&) const = default;
};
static_assert(sizeof(Receipt) == 40);

}  // namespace theseus
