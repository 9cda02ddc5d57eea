// Garbage, cut and oversized input: each decoder of csrc/bootstrap refuses it or reads exactly what was sent, and the
// process's listener goes on serving.
#include <gtest/gtest.h>
#include <sys/socket.h>

#include <cstring>
#include <future>

#include "base/env.h"
#include "base/sha256.h"
#include "base/wire.h"
#include "bootstrap/agent/agent_frames.h"
#include "bootstrap/frames.h"
#include "bootstrap/process_server.h"
#include "bootstrap/rendezvous/rendezvous.h"
#include "malformed.h"

namespace theseus::decoders_test {
namespace {

using testing::malformed_variants;

Deadline patience() { return Deadline::after(60); }

std::string framed(uint32_t type, const std::string& payload) {
  return WireWriter().number(static_cast<uint32_t>(payload.size())).number(type).take() + payload;
}

// Sends what the other end takes, then the end of the stream.
void send_and_end(const Socket& socket, const std::string& bytes) {
  (void)socket.send_all(bytes.data(), bytes.size(), patience()).ok();
  shutdown(socket.fd(), SHUT_WR);
}

void await_close(const Socket& socket) {
  Status status;
  for (char byte = 0; status.ok();) status = socket.recv_all(&byte, 1, patience());
  EXPECT_EQ(status.code(), Code::RemoteError) << status.message();
}

JoinRequest valid_request() {
  JoinRequest request;
  request.rank = 0;
  request.ranks = 1;
  request.kind = IdKind::Derived;
  request.timeout = request.allowed = 60;
  request.label = "host h, pid 1";
  request.blob = "blob";
  return request;
}

// A connection to this process's rendezvous service, after the challenge.
struct Joining {
  explicit Joining(const Id128& id) : nonce(id) {
    Hello hello;
    hello.communicator = nonce;
    hello.purpose = Purpose::Rendezvous;
    EXPECT_TRUE(start_rendezvous_service().ok());
    socket = ProcessServer::connect(ProcessServer::get().value()->addresses().value(), hello, patience()).value();
    challenge = JoinChallenge::decode(recv_frame(socket, 1 << 16, patience())->payload)->random;
  }
  std::string signed_join(const std::string& message) const {
    return framed(kRendezvousJoin, rendezvous_signature(kRendezvousJoin, nonce, challenge, sha256(message)) + message);
  }
  // The type of the next frame that is not the session's own.
  uint32_t answer() const {
    const uint32_t type = recv_frame(socket, 1 << 16, patience()).value().type;
    return type > UINT8_MAX ? answer() : type;
  }

  Id128 nonce;
  Id128 challenge;
  Socket socket;
};

void expect_still_serving() {
  const auto met = rendezvous(create_unique_id().value(), 0, 1, "blob", patience());
  EXPECT_TRUE(met.ok()) << met.status().message();
}

TEST(Decoders, UniqueIdsAndAddresses) {
  const std::vector<Address> addresses = {Address::parse("10.0.0.1:80").value(), Address::parse("[::1]:81").value()};
  const UniqueId valid = encode_unique_id({{1, 2}, IdKind::Derived, addresses});
  EXPECT_EQ(decode_unique_id(valid)->addresses, addresses);
  for (const std::string& bytes : malformed_variants({valid.bytes, sizeof valid.bytes})) {
    UniqueId id{};
    std::memcpy(id.bytes, bytes.data(), std::min(bytes.size(), sizeof id.bytes));
    const auto content = decode_unique_id(id);
    if (!content.ok()) {
      ASSERT_EQ(content.status().code(), Code::InvalidArgument);
      continue;
    }
    ASSERT_FALSE(content->addresses.empty());
    for (const Address& address : content->addresses) ASSERT_FALSE(address.to_string().empty());
  }
  for (const std::string& bytes : malformed_variants(encode_addresses(addresses))) {
    const auto decoded = decode_addresses(bytes);
    ASSERT_TRUE(!decoded.ok() || decoded->size() * Address::kWireBytes == bytes.size());
  }
  for (const std::string& text : malformed_variants("[2001:db8::1]:4000")) {
    const auto address = Address::parse(text);
    ASSERT_TRUE(!address.ok() || Address::parse(address->to_string())->port() == address->port());
  }
}

TEST(Decoders, RendezvousMessages) {
  for (const std::string& bytes : malformed_variants(valid_request().encode())) {
    const auto request = JoinRequest::decode(bytes);
    if (!request.ok()) continue;
    ASSERT_TRUE(request->rank >= 0 && request->rank < request->ranks && request->ranks <= kMaxRanks);
    ASSERT_GE(request->timeout, 0);
    ASSERT_EQ(request->encode().size(), bytes.size());
  }
  for (const std::string& bytes : malformed_variants(JoinChallenge{{1, 2}, "job"}.encode())) {
    const auto challenge = JoinChallenge::decode(bytes);
    ASSERT_TRUE(!challenge.ok() || challenge->encode() == bytes);
  }
  for (const std::string& bytes : malformed_variants(RendezvousTable{{1, 2}, {"a", "", "ccc"}}.encode())) {
    const auto table = RendezvousTable::decode(bytes, 3);
    ASSERT_TRUE(!table.ok() || table->encode() == bytes);
  }
  for (const std::string& bytes : malformed_variants(encode_rendezvous_error(Status::usage("why")))) {
    const Code code = decode_rendezvous_error(bytes).code();
    ASSERT_TRUE(code != Code::Success && code != Code::InProgress && code <= Code::Timeout);
  }
}

TEST(Decoders, ASignatureCoversMessageTypeIdAndChallenge) {
  const Id128 nonce{1, 2};
  const Id128 random{3, 4};
  const std::string valid = rendezvous_signature(kRendezvousJoin, nonce, random, sha256("message")) + "message";
  EXPECT_FALSE(has_valid_signature(kRendezvousTable, nonce, random, valid));
  EXPECT_FALSE(has_valid_signature(kRendezvousJoin, random, random, valid));
  EXPECT_FALSE(has_valid_signature(kRendezvousJoin, nonce, nonce, valid));
  EXPECT_TRUE(has_valid_signature(kRendezvousJoin, nonce, random, valid));
  for (const std::string& bytes : malformed_variants(valid, 200)) {
    ASSERT_EQ(has_valid_signature(kRendezvousJoin, nonce, random, bytes), bytes == valid);
  }
}

TEST(Decoders, AJoinCannotBeReplayed) {
  const Id128 nonce = random_id();
  const Joining first(nonce);
  const Joining second(nonce);
  const std::string join = first.signed_join(valid_request().encode());
  for (const Joining* each : {&first, &second})
    ASSERT_TRUE(each->socket.send_all(join.data(), join.size(), patience()));
  EXPECT_EQ(first.answer(), kRendezvousSignature);
  EXPECT_EQ(second.answer(), kRendezvousError);
}

// A rank joins, and its connection is reset. Returns what another rank is told.
Status after_a_reset_of_a_rank_with(const Address& listener) {
  const UniqueId id = create_unique_id().value();
  Joining joining(decode_unique_id(id)->nonce);
  JoinRequest request = valid_request();
  request.ranks = 3;
  request.listeners = {listener};
  const std::string join = joining.signed_join(request.encode());
  EXPECT_TRUE(joining.socket.send_all(join.data(), join.size(), patience()));
  EXPECT_EQ(joining.answer(), kRendezvousListeners);
  joining.socket.reset();
  return rendezvous(id, 1, 3, "", patience()).status();
}

TEST(Decoders, AJoinerThatIsResetHasEndedOnlyIfItsListenerIsGone) {
  setenv("THESEUS_HEARTBEAT_TIMEOUT", "0.5", 1);
  reload_settings();
  Socket listener = Socket::listen(ProcessServer::get().value()->addresses()->front().with_port(0)).value();
  const Address address = listener.local_address();
  // As from behind NAT: the address is not the joiner's here, so nothing may be sent to it.
  const Socket other = Socket::listen(Address::parse("127.0.0.9").value()).value();
  const std::string hidden = after_a_reset_of_a_rank_with(other.local_address()).message();
  EXPECT_NE(hidden.find("gave no sign of life"), std::string::npos) << hidden;
  EXPECT_FALSE(other.accept(Deadline::after(0)).ok());
  const std::string silent = after_a_reset_of_a_rank_with(address).message();
  EXPECT_NE(silent.find("gave no sign of life for 0.5 s (THESEUS_HEARTBEAT_TIMEOUT)"), std::string::npos) << silent;
  unsetenv("THESEUS_HEARTBEAT_TIMEOUT");
  reload_settings();
  listener.close();
  const std::string ended = after_a_reset_of_a_rank_with(address).message();
  EXPECT_NE(ended.find("rank 0 (host h, pid 1) ended"), std::string::npos) << ended;
}

TEST(Decoders, MalformedHellosAndJoinsCostOnlyTheirConnection) {
  ASSERT_TRUE(start_rendezvous_service().ok());
  const std::vector<Address> listener = ProcessServer::get().value()->addresses().value();
  Hello hello;
  hello.purpose = Purpose::Rendezvous;
  const std::string greeting(reinterpret_cast<const char*>(&hello), sizeof hello);
  for (const std::string& bytes : malformed_variants(greeting + framed(kRendezvousJoin, "join"), 50)) {
    send_and_end(Socket::connect_any(listener, patience()).value(), bytes);
  }
  for (const std::string& bytes : malformed_variants(valid_request().encode(), 100)) {
    const Joining joining(random_id());
    send_and_end(joining.socket, joining.signed_join(bytes));
    await_close(joining.socket);
  }
  expect_still_serving();
}

// The frames that `bytes` begins with, up to the first that is cut or too long.
std::string whole_frames(const std::string& bytes, size_t limit) {
  size_t at = 0;
  while (bytes.size() - at >= 8) {
    const auto length = WireReader(std::string_view(bytes).substr(at)).number<uint32_t>();
    if (length > limit || length > bytes.size() - at - 8) break;
    at += 8 + length;
  }
  return bytes.substr(0, at);
}

std::string two_frames() { return framed(1, "first") + framed(2, std::string(40, 'x')); }

TEST(Decoders, FramesAreDeliveredUpToTheFirstMalformedOne) {
  constexpr size_t kLimit = 64;
  EventLoop& loop = ProcessServer::get().value()->loop();
  for (const std::string& bytes : malformed_variants(two_frames(), 100)) {
    if (bytes.size() > 4096) continue;  // would not fit into the socket before it is read
    auto [sender, receiver] = Socket::pair().value();
    send_and_end(sender, bytes);
    std::string received;
    for (auto frame = recv_frame(receiver, kLimit, patience()); frame;
         frame = recv_frame(receiver, kLimit, patience())) {
      received += framed(frame->type, frame->payload);
    }
    ASSERT_EQ(received, whole_frames(bytes, kLimit));

    auto ends = Socket::pair().value();
    send_and_end(ends.first, bytes);
    const auto delivered = std::make_shared<std::string>();
    const auto closed = std::make_shared<std::promise<void>>();
    std::future<void> done = closed->get_future();
    loop.run([&] {
      FrameConnection::open(loop, std::move(ends.second), kLimit, kLimit,
                            {[delivered](const Frame& frame) { *delivered += framed(frame.type, frame.payload); },
                             [closed](const std::string&) { closed->set_value(); }});
    });
    done.wait();
    ASSERT_EQ(*delivered, received);
  }
}

TEST(Decoders, FramesOfTheAgentAreNeverInventedOrMixed) {
  const std::string name = "theseus-test-" + random_id().to_string();
  const Socket listener = Socket::listen_unix(name).value();
  for (const std::string& bytes : malformed_variants(two_frames(), 100)) {
    if (bytes.size() > 4096) continue;
    AgentSocket client = AgentSocket::connect(name).value();
    const Socket agent = listener.accept(patience()).value();
    send_and_end(agent, bytes);
    std::vector<AgentFrame> frames;
    Status status;
    while (status.ok()) status = client.receive(frames);
    ASSERT_EQ(status.code(), Code::RemoteError);
    std::string received;
    for (const AgentFrame& frame : frames) received += framed(frame.kind, frame.payload);
    ASSERT_TRUE(whole_frames(bytes, SIZE_MAX).starts_with(received));
    ASSERT_TRUE(!bytes.starts_with(two_frames()) || received.starts_with(two_frames()));
  }
}

}  // namespace
}  // namespace theseus::decoders_test
