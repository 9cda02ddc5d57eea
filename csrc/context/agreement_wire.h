// The wire format of an agreement's messages.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <variant>

#include "base/result.h"
#include "context/agreement.h"

namespace theseus {

struct AgreementNote {
  enum class Kind : uint8_t {
    Start,      // a rank has begun; the receiver begins too
    Offers,     // to the parent: the meet of what the sender and all below it hold
    Candidate,  // to the children: the meet of all
    Votes,      // to the parent: the meet of the votes of the sender's subtree on the candidate
    Verdict,    // to the children: the meet of all
    Cancel,     // to the children, in place of the verdict of a floating agreement
  };
  Kind kind = Kind::Start;
  uint64_t agreement = 0;
  uint64_t history = 0;  // digest of all agreements before
  Offer offer;           // Offers, Candidate
  Confirmation vote;     // Votes, Verdict
};

std::string encode(const AgreementNote& note);
// InvalidArgument: no note, or values that no rank of `ranks` may send.
Result<AgreementNote> decode_note(std::string_view bytes, int ranks);

}  // namespace theseus
