#include "base/ids.h"

#include <cstdio>
#include <cstring>

#include "base/random.h"
#include "base/sha256.h"

namespace theseus {
namespace {

Id128 keyed_hash(const Id128& key, std::string_view message) {
  const std::string digest = hmac_sha256({reinterpret_cast<const char*>(&key), sizeof key}, message);
  Id128 id;
  std::memcpy(&id.high, digest.data(), sizeof id.high);
  std::memcpy(&id.low, digest.data() + sizeof id.high, sizeof id.low);
  return id;
}

}  // namespace

std::string Id128::to_string() const {
  const Id128 label = keyed_hash(*this, "label");
  char text[33];
  std::snprintf(text, sizeof text, "%016llx%016llx", static_cast<unsigned long long>(label.high),
                static_cast<unsigned long long>(label.low));
  return text;
}

Id128 random_id() {
  Id128 id;
  while (id.is_zero()) fill_random(&id, sizeof id);
  return id;
}

Id128 derive_id(const Id128& parent, std::string_view label) {
  Id128 id = keyed_hash(parent, std::string("derive ").append(label));
  id.low |= 1U;  // never zero
  return id;
}

}  // namespace theseus
