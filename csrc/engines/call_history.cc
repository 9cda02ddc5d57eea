#include "engines/call_history.h"

#include <cstring>
#include <type_traits>
#include <unordered_map>

namespace theseus {

static_assert(std::has_unique_object_representations_v<RequestSignature>, "it is sent as raw bytes");

void CallHistory::add(const RequestSignature& call) {
  const std::lock_guard lock(mutex_);
  if (calls_.size() == kLength) calls_.pop_front();
  calls_.push_back(call);
}

std::string CallHistory::encode() const {
  const std::lock_guard lock(mutex_);
  std::string bytes;
  for (const RequestSignature& call : calls_) bytes.append(reinterpret_cast<const char*>(&call), sizeof call);
  return bytes;
}

Status CallHistory::compare(const std::string& others) const {
  std::unordered_map<uint32_t, RequestSignature> theirs;
  RequestSignature call;
  for (size_t at = 0; at + sizeof call <= others.size(); at += sizeof call) {
    std::memcpy(&call, others.data() + at, sizeof call);
    theirs[call.request] = call;
  }
  const std::lock_guard lock(mutex_);
  for (const RequestSignature& own : calls_) {
    const auto found = theirs.find(own.request);
    if (found == theirs.end()) continue;
    const RequestSignature& other = found->second;
    const bool moves_data = own.count > 0 || other.count > 0;
    if (moves_data && base_hash(own) != base_hash(other)) return mismatch(own, other);
  }
  return {};
}

}  // namespace theseus
