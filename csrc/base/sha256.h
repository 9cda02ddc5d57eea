// SHA-256 (FIPS 180-4) and HMAC (RFC 2104), for ids and for proofs of the join secret. Written here because the core
// links to nothing but the standard library.
#pragma once

#include <string>
#include <string_view>

namespace theseus {

// These return 32 bytes.
std::string sha256(std::string_view message);
// What sha256() does on a CPU without instructions for it.
std::string portable_sha256(std::string_view message);
std::string hmac_sha256(std::string_view key, std::string_view message);

// Compares in a time that does not depend on where the two differ.
bool digests_equal(std::string_view left, std::string_view right);

}  // namespace theseus
