#include "bootstrap/rendezvous/rendezvous_wire.h"

#include <algorithm>

#include "base/sha256.h"
#include "base/wire.h"

namespace theseus {
namespace {

std::string_view bounded_text(const std::string& text) { return std::string_view(text).substr(0, kMaxRendezvousText); }

Id128 read_id(WireReader& reader) {
  Id128 id;
  id.high = reader.number<uint64_t>();
  id.low = reader.number<uint64_t>();
  return id;
}

void write_outcome(WireWriter& writer, const Status& status) {
  writer.number(static_cast<int32_t>(status.code())).text(bounded_text(status.message()));
}

Status read_outcome(WireReader& reader) {
  const auto code = reader.number<int32_t>();
  const std::string message = reader.text();
  if (code == 0) return {};
  const bool known =
      code >= 1 && code <= static_cast<int32_t>(Code::Timeout) && static_cast<Code>(code) != Code::InProgress;
  return {known ? static_cast<Code>(code) : Code::InternalError, std::string(bounded_text(message))};
}

}  // namespace

std::string JoinChallenge::encode() const {
  return WireWriter().number(random.high).number(random.low).text(bounded_text(job)).take();
}

Result<JoinChallenge> JoinChallenge::decode(std::string_view bytes) {
  WireReader reader(bytes);
  JoinChallenge challenge;
  challenge.random = read_id(reader);
  challenge.job = reader.text();
  if (!reader.at_end() || challenge.job.size() > kMaxRendezvousText) return Status::remote("malformed challenge");
  return challenge;
}

std::string JoinRequest::encode() const {
  WireWriter writer;
  writer.number(rank).number(ranks).number(static_cast<uint32_t>(kind)).number(random.high).number(random.low);
  writer.number(static_cast<uint8_t>(has_secret)).number(timeout).number(allowed);
  writer.text(bounded_text(label)).text(bounded_text(job)).number(may_restart).text(blob);
  writer.text(encode_addresses(listeners));
  write_outcome(writer, failure);
  return writer.take();
}

Result<JoinRequest> JoinRequest::decode(std::string_view bytes) {
  WireReader reader(bytes);
  JoinRequest request;
  request.rank = reader.number<int32_t>();
  request.ranks = reader.number<int32_t>();
  request.kind = static_cast<IdKind>(reader.number<uint32_t>());
  request.random = read_id(reader);
  request.has_secret = reader.number<uint8_t>() != 0;
  request.timeout = reader.number<double>();
  request.allowed = reader.number<double>();
  request.label = reader.text();
  request.job = reader.text();
  request.may_restart = reader.flag();
  request.blob = reader.text();
  Result<std::vector<Address>> listeners = decode_addresses(reader.text());
  if (listeners.ok()) request.listeners = std::move(*listeners);
  request.failure = read_outcome(reader);
  const bool placed = request.ranks <= kMaxRanks && request.rank >= 0 && request.rank < request.ranks;
  const bool bounded = request.blob.size() <= kMaxRendezvousBlob &&
                       std::max(request.label.size(), request.job.size()) <= kMaxRendezvousText;
  if (reader.at_end() && listeners.ok() && placed && bounded && request.timeout >= 0) return request;
  return Status::argument("malformed request to join a communicator");
}

std::string RendezvousTable::encode() const {
  WireWriter writer;
  writer.number(seed.high).number(seed.low).number(static_cast<uint32_t>(blobs.size()));
  for (const std::string& blob : blobs) writer.text(blob);
  return writer.take();
}

Result<RendezvousTable> RendezvousTable::decode(std::string_view bytes, int ranks) {
  WireReader reader(bytes);
  RendezvousTable table;
  table.seed = read_id(reader);
  const bool complete = reader.number<uint32_t>() == static_cast<uint32_t>(ranks);
  for (int i = 0; i < ranks && reader.ok(); ++i) table.blobs.push_back(reader.text());
  if (!complete || !reader.at_end()) return Status::internal("the rendezvous answered with a malformed table");
  return table;
}

std::string encode_rendezvous_error(const Status& status) {
  WireWriter writer;
  write_outcome(writer, status);
  return writer.take();
}

Status decode_rendezvous_error(std::string_view bytes) {
  WireReader reader(bytes);
  Status status = read_outcome(reader);
  if (status.ok() || !reader.at_end()) return Status::internal("the rendezvous answered with a malformed error");
  return status;
}

Id128 join_key(const Id128& nonce, const std::string& secret) {
  return secret.empty() ? nonce : derive_id(nonce, "join secret " + secret);
}

std::string rendezvous_signature(RendezvousFrame type, const Id128& key, const Id128& random, std::string_view digest) {
  WireWriter covered;
  covered.text("theseus rendezvous").number(static_cast<uint32_t>(type));
  covered.number(random.high).number(random.low).text(digest);
  return hmac_sha256(WireWriter().number(key.high).number(key.low).take(), covered.take());
}

std::string_view signed_message(std::string_view payload) {
  return payload.substr(std::min(payload.size(), kSignatureBytes));
}

bool has_valid_signature(RendezvousFrame type, const Id128& key, const Id128& random, std::string_view payload) {
  return digests_equal(payload.substr(0, kSignatureBytes),
                       rendezvous_signature(type, key, random, sha256(signed_message(payload))));
}

}  // namespace theseus
