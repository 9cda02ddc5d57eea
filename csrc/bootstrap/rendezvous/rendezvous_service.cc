#include "bootstrap/rendezvous/rendezvous_service.h"

#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <mutex>
#include <utility>

#include "base/env.h"
#include "base/log.h"
#include "base/notice.h"
#include "base/os/per_process.h"
#include "base/sha256.h"
#include "bootstrap/nccl_hello.h"

namespace theseus {
namespace {

constexpr double kJoinSeconds = 10;  // from hello to a complete join request
constexpr size_t kMaxJoinBytes = 2 * kMaxRendezvousBlob;
constexpr size_t kMaxQueuedBytes = size_t{1} << 30;
constexpr size_t kMaxRemembered = 65536;
constexpr size_t kMaxDerivedSessions = 4096;
constexpr size_t kMaxSecrets = 1024;
constexpr size_t kMaxNotes = 16;
constexpr double kMaxWaitSeconds = 1e9;
constexpr double kOtherNcclRanksSeconds = 1;  // after the first, so that the error names them too

void send_error(const std::shared_ptr<FrameSession>& connection, const Status& status) {
  connection->send(kRendezvousError, encode_rendezvous_error(status));
  connection->close();
}

std::string secret_mismatch(bool joiner_has_secret, bool has_secret) {
  if (!has_secret) return "it has THESEUS_JOIN_SECRET set, but the process that it joins has not";
  return joiner_has_secret ? "its THESEUS_JOIN_SECRET differs from that of the process that it joins"
                           : "it has no THESEUS_JOIN_SECRET, but the process that it joins requires it";
}

std::string name_of(const JoinRequest& request) {
  return "rank " + std::to_string(request.rank) + " (" + request.label + ")";
}

// `addresses`: by rank.
std::string without_theseus(const std::map<int, std::string>& addresses) {
  std::string names;
  size_t count = 0;
  for (const auto& [rank, address] : addresses) {
    if (++count <= kMaxNotes) names += (count == 1 ? "" : ", ") + std::to_string(rank) + " (at " + address + ")";
  }
  if (count > kMaxNotes) names += " and " + std::to_string(count - kMaxNotes) + " more";
  return (count == 1 ? "rank " + names + " runs" : "ranks " + names + " run") +
         " on NCCL without Theseus, unlike the process that has made the unique id; " + kMixedJobRemedy;
}

}  // namespace

std::string other_job_note(const std::string& other, const std::string& own) {
  const auto named = [](const std::string& job) { return job.empty() ? std::string("no name") : job; };
  return "another job (" + named(other) + ") uses the same NCCL_COMM_ID as this one (" + named(own) +
         "): give each job its own port, and all ranks of one job the same THESEUS_JOB_ID";
}

Result<RendezvousService*> RendezvousService::get() {
  auto server = ProcessServer::get_forkable();
  if (!server.ok()) return server.status();
  static RendezvousService* service = nullptr;
  const std::lock_guard lock(per_process([] { return new std::mutex; }));
  if (service == nullptr || service->server_ != server.value()) {  // a forked child has a server of its own
    service = new RendezvousService(server.value());
    server.value()->register_fallback(Purpose::Rendezvous, [self = service](const Hello& hello, Socket socket) {
      self->accept(hello, std::move(socket));
    });
    server.value()->on_accept_failure([self = service](const Status& cause) { self->fail_waiting_sessions(cause); });
  }
  return service;
}

void RendezvousService::know_secret(const std::string& secret) {
  server_->loop().run([&] {
    std::erase(secrets_, secret);
    secrets_.push_front(secret);
    if (secrets_.size() > kMaxSecrets) secrets_.pop_back();
  });
}

void RendezvousService::expect(const Id128& key) {
  server_->loop().run([this, key] {
    sessions_[key] = std::make_shared<Session>();
    expected_.push_back(key);
    if (expected_.size() <= kMaxRemembered) return;
    if (const auto oldest = sessions_.find(expected_.front()); oldest != sessions_.end()) {
      if (oldest->second->joiners.empty()) sessions_.erase(oldest);
    }
    expected_.pop_front();
  });
}

void RendezvousService::notice_nccl(const IdContent& id, const std::string& secret) {
  server_->loop().run([&] {
    served_.push_front({nccl_magic_of(id), join_key(id.nonce, secret), id.kind, !secret.empty()});
    if (served_.size() > kMaxDerivedSessions) served_.pop_back();
  });
}

// The line comes first, because a launcher may end this process as soon as that rank has failed.
void RendezvousService::refuse_nccl(const Hello& bytes, const Address& source) {
  const auto hello = NcclHello::decode({reinterpret_cast<const char*>(&bytes), sizeof bytes}, source);
  if (!hello.has_value()) return;
  const auto id = std::ranges::find(served_, hello->magic, &ServedId::nccl_magic);
  if (id == served_.end()) return;
  const std::string reason = without_theseus({{hello->rank, source.ip_string()}});
  if (told_of_nccl_++ < kMaxNotes) warn_user(reason);
  hello->turn_away(server_->loop());
  if (id->has_secret) return note_refusal(id->key, reason);
  JoinRequest request;
  request.kind = id->kind;
  const SessionPointer session = find_session(id->key, request);
  if (session == nullptr || session->state != State::Waiting) return;
  session->on_nccl[hello->rank] = source.ip_string();
  limit_time(id->key, session, kOtherNcclRanksSeconds, 0);
}

void RendezvousService::note_refusal(const Id128& key, const std::string& reason) {
  refusals_.push_back({key, reason});
  if (refusals_.size() > kMaxNotes) refusals_.pop_front();
}

bool RendezvousService::has_ranks_to_tell(const Id128& key, int ranks) {
  bool some = false;
  server_->loop().run([&] {
    const auto found = sessions_.find(key);
    some = found != sessions_.end() && found->second->state == State::Failed &&
           found->second->told.size() < static_cast<size_t>(ranks);
  });
  return some;
}

size_t RendezvousService::joined(const Id128& key) {
  size_t count = 0;
  server_->loop().run([&] {
    if (const auto found = sessions_.find(key); found != sessions_.end()) count = found->second->joiners.size();
  });
  return count;
}

void RendezvousService::accept(const Hello& hello, Socket socket) {
  if (begins_nccl_hello(hello.magic)) return refuse_nccl(hello, socket.remote_address());
  if (hello.tag != 0) return FrameSession::route(hello, std::move(socket));
  const JoinChallenge challenge{random_id(), job_name()};
  if (!send_frame(socket, kRendezvousChallenge, challenge.encode(), Deadline::after(0)).ok()) return;
  EventLoop& loop = server_->loop();
  // The first frame must be a complete join, soon; until then a timer stands by to close the connection.
  const auto timer = std::make_shared<EventLoop::TimerId>(0);
  const auto connection = std::make_shared<std::weak_ptr<FrameSession>>();
  const auto told = std::make_shared<std::optional<Told>>();
  const auto key = std::make_shared<Id128>();  // known once the rank is admitted
  FrameSession::Options options;
  options.max_frame_bytes = kMaxJoinBytes;
  options.max_kept_bytes = kMaxQueuedBytes;
  options.timeout = settings::heartbeat_timeout();
  options.on_frame = [this, &loop, nonce = hello.communicator, key, random = challenge.random, timer, connection,
                      told](const Frame& frame) {
    if (*timer == 0) return;  // only the first frame counts
    loop.remove_timer(std::exchange(*timer, 0));
    const auto session = connection->lock();
    std::optional<JoinRequest> request = admit(nonce, *key, random, session, frame);
    if (!request.has_value()) return;
    // Other addresses may be behind NAT, and nobody may have this process dial a third host.
    const auto is_source = [&](const Address& each) { return each.same_ip(session->peer()); };
    if (const auto own = std::ranges::find_if(request->listeners, is_source); own != request->listeners.end())
      session->add_addresses({*own});
    session->expect_resumes();
    const Id128 to_sign = request->random;
    join(*key, session, std::move(*request));
    if (session->is_open()) tell_listeners(*key, *session, told->emplace(Told{to_sign, {}}));
  };
  // A rank that is only paused keeps its connection.
  options.on_heartbeat = [this, key, connection, told] {
    const auto session = connection->lock();
    if (std::optional<Told>& known = *told; known.has_value()) tell_listeners(*key, *session, *known);
    if (session->is_connected() || !session->overdue()) return;
    session->drop();
    left(*key, session.get(), session->silence_text());
  };
  options.on_end = [this, &loop, key, timer, connection](FrameSession::End, const std::string&) {
    loop.remove_timer(std::exchange(*timer, 0));
    left(*key, connection->lock().get(), "ended, or gave up,");
  };
  *connection = FrameSession::accept(*server_, hello, std::move(socket), std::move(options));
  *timer = loop.add_timer(kJoinSeconds, [&loop, timer, connection] {
    loop.remove_timer(std::exchange(*timer, 0));
    if (const auto silent = connection->lock()) silent->drop();
  });
}

// A unique id has the addresses of one NIC, and this process listens on its others only once it has joined itself.
void RendezvousService::tell_listeners(const Id128& key, FrameSession& connection, Told& told) {
  std::string listeners = encode_addresses(server_->listeners_for(connection.peer()));
  if (told.listeners == listeners) return;
  connection.send(kRendezvousListeners,
                  rendezvous_signature(kRendezvousListeners, key, told.random, sha256(listeners)) + listeners);
  told.listeners = std::move(listeners);
}

// A refusal leaves the session as it is: a process without the secret must not be able to fail a start.
std::optional<JoinRequest> RendezvousService::admit(const Id128& nonce, Id128& key, const Id128& challenge,
                                                    const std::shared_ptr<FrameSession>& connection,
                                                    const Frame& frame) {
  auto request = JoinRequest::decode(signed_message(frame.payload));
  if (frame.type != kRendezvousJoin || !request.ok()) {
    connection->drop();
    return std::nullopt;
  }
  if (secrets_.empty()) secrets_.push_back(settings::join_secret());
  const std::string digest = sha256(signed_message(frame.payload));
  const auto has_signed = [&](const std::string& secret) {
    key = join_key(nonce, secret);
    return digests_equal(std::string_view(frame.payload).substr(0, kSignatureBytes),
                         rendezvous_signature(kRendezvousJoin, key, challenge, digest));
  };
  // A fresh id has the secret under which it was made, and another id that of the ranks who wait.
  const auto expected = std::ranges::find_if(secrets_, [&](const std::string& secret) {
    return (request->kind == IdKind::Fresh || !secret.empty()) && sessions_.contains(join_key(nonce, secret));
  });
  const std::string& likeliest = expected == secrets_.end() ? secrets_.front() : *expected;
  if (expected == secrets_.end() ? std::ranges::none_of(secrets_, has_signed) : !has_signed(*expected)) {
    const std::string reason =
        "rank " + std::to_string(request->rank) + " at " + connection->peer().to_string() +
        " was refused: " + secret_mismatch(request->has_secret, !likeliest.empty()) +
        "; give all ranks of a job the same value" +
        (request->kind == IdKind::Fixed && request->job != job_name() ? ", and each job its own NCCL_COMM_ID" : "");
    THESEUS_WARN(reason);
    note_refusal(join_key(nonce, likeliest), reason);
    connection->send(kRendezvousError, encode_rendezvous_error(Status::usage(reason)));
    connection->drop();
    return std::nullopt;
  }
  if (request->kind == IdKind::Fixed && std::find(jobs_.begin(), jobs_.end(), request->job) == jobs_.end()) {
    if (!jobs_.empty()) THESEUS_WARN(other_job_note(request->job, jobs_.front()));
    jobs_.push_back(request->job);
    if (jobs_.size() > kMaxNotes) jobs_.pop_front();
  }
  return std::move(request).value();
}

RendezvousService::SessionPointer RendezvousService::find_session(const Id128& key, const JoinRequest& request) {
  if (const auto found = sessions_.find(key); found != sessions_.end()) {
    SessionPointer session = found->second;
    if (!session->derived || !session->told.contains(request.rank)) return session;
    forget(key, session);  // this rank knows of the failure, and begins another attempt
  }
  if (request.kind == IdKind::Fresh || derived_sessions_ >= kMaxDerivedSessions) return nullptr;
  auto session = std::make_shared<Session>();
  session->derived = true;
  ++derived_sessions_;
  sessions_[key] = session;
  return session;
}

// Checks a joiner against the earlier ones. A conflict fails every rank, as the server cannot know which is right.
Status RendezvousService::check_join(const Session& session, const JoinRequest& request) {
  if (session.joiners.empty()) return {};
  const JoinRequest& first = session.joiners.begin()->second.request;
  if (request.ranks != first.ranks) {
    return Status::usage("the ranks disagree about how many there are: " + name_of(first) + " says " +
                         std::to_string(first.ranks) + ", " + name_of(request) + " says " +
                         std::to_string(request.ranks));
  }
  if (const auto other = session.joiners.find(request.rank); other != session.joiners.end() && !request.may_restart) {
    return Status::usage("rank " + std::to_string(request.rank) + " joined twice: from " + other->second.request.label +
                         " and from " + request.label + "; each rank needs its own number");
  }
  return {};
}

void RendezvousService::join(const Id128& key, const std::shared_ptr<FrameSession>& connection, JoinRequest request) {
  const SessionPointer session = find_session(key, request);
  if (session == nullptr) {
    return send_error(connection, Status::usage("the process that answers for this unique id does not know it: it is "
                                                "stale, of another job; get a new one with ncclGetUniqueId"));
  }
  if (session->state == State::Done) {
    return send_error(connection,
                      Status::usage("this unique id was used for a communicator before; each needs its own, "
                                    "from ncclGetUniqueId"));
  }
  if (session->state == State::Failed) {
    session->told.insert(request.rank);
    return send_error(connection, Status(session->failure.code(),
                                         "the communicator of this unique id could not be "
                                         "built: " +
                                             session->failure.message()));
  }
  if (!request.failure.ok()) {
    session->told.insert(request.rank);
    const Status failure = Status::remote(name_of(request) + " could not start: " + request.failure.message());
    fail_and_remember(key, session, failure, request.timeout);
    return send_error(connection, request.failure);
  }
  if (const Status wrong = check_join(*session, request); !wrong.ok()) {
    send_error(connection, wrong);
    session->told.insert(request.rank);
    return fail_and_remember(key, session, wrong, request.timeout);
  }
  THESEUS_INFO(kLogBootstrap, "%s of %d joined", name_of(request).c_str(), request.ranks);
  const double timeout = request.timeout;
  const double allowed = request.allowed;
  const auto ranks = static_cast<size_t>(request.ranks);
  const int rank = request.rank;
  if (const auto former = session->joiners.extract(rank)) {
    session->replaced = "rank " + std::to_string(rank) + " joined twice, and its newer process (" + request.label +
                        ") has taken the place of the older (" + former.mapped().request.label +
                        "); each rank needs its own number";
    send_error(former.mapped().connection, Status::usage(session->replaced));
  }
  session->vacated.erase(rank);
  session->joiners.emplace(rank, Joiner{connection, std::move(request)});
  if (session->joiners.size() == ranks) return complete(key, session);
  limit_time(key, session, timeout, allowed);
  await_restarts(key, session, ranks);
}

// Limits the wait once only ranks are missing that have been here, since most of those never come back.
void RendezvousService::await_restarts(const Id128& key, const SessionPointer& session, size_t ranks) {
  EventLoop& loop = server_->loop();
  if (session->restart_timer != 0) loop.remove_timer(std::exchange(session->restart_timer, 0));
  if (session->joiners.size() + session->vacated.size() < ranks) return;
  session->restart_timer = loop.add_timer(settings::heartbeat_timeout(), [this, key, session] {
    fail(key, session,
         Status::remote(session->vacated.begin()->second + ", and has not come back (THESEUS_HEARTBEAT_TIMEOUT)"));
  });
}

// The most impatient joiner's timeout counts.
void RendezvousService::limit_time(const Id128& key, const SessionPointer& session, double timeout, double allowed) {
  const double bounded = std::min(timeout, kMaxWaitSeconds);
  const uint64_t deadline = now_ns() + static_cast<uint64_t>(bounded * 1e9);
  if (deadline >= session->deadline_ns) return;
  session->deadline_ns = deadline;
  EventLoop& loop = server_->loop();
  if (session->timer != 0) loop.remove_timer(session->timer);
  session->timer = loop.add_timer(bounded, [this, key, session, allowed] {
    const Status failure = timeout_of(key, *session, allowed);
    if (session->on_nccl.empty()) return fail(key, session, failure);
    fail_and_remember(key, session, failure, settings::init_timeout());
  });
}

// Names the missing ranks, and what may have kept them out.
Status RendezvousService::timeout_of(const Id128& key, const Session& session, double allowed) const {
  if (!session.on_nccl.empty()) return Status::usage(without_theseus(session.on_nccl));
  if (session.joiners.empty()) return Status::remote(session.vacated.begin()->second);
  const JoinRequest& first = session.joiners.begin()->second.request;
  std::string missing;
  int count = 0;
  for (int rank = 0; rank < first.ranks; ++rank) {
    if (session.joiners.contains(rank)) continue;
    if (++count <= 16) missing += (count == 1 ? "" : ", ") + std::to_string(rank);
  }
  if (count > 16) missing += " and " + std::to_string(count - 16) + " more";
  char seconds[32];
  std::snprintf(seconds, sizeof seconds, allowed < 100 ? "%.3g" : "%.0f", allowed);
  std::string message = (count == 1 ? "rank " : "ranks ") + missing + " of " + std::to_string(first.ranks) +
                        " did not join within " + seconds + " s (THESEUS_INIT_TIMEOUT, or the caller's own timeout)";
  if (!session.vacated.empty()) message += "; " + session.vacated.begin()->second;
  if (!session.replaced.empty()) message += "; " + session.replaced;
  const auto refusal =
      std::find_if(refusals_.rbegin(), refusals_.rend(), [&](const Refusal& each) { return each.key == key; });
  if (refusal != refusals_.rend()) message += "; " + refusal->reason;
  const auto other = std::find_if(jobs_.rbegin(), jobs_.rend(), [&](const auto& job) { return job != first.job; });
  if (first.kind == IdKind::Fixed && other != jobs_.rend()) message += "; " + other_job_note(*other, first.job);
  return Status::timeout(message);
}

void RendezvousService::complete(const Id128& key, const SessionPointer& session) {
  RendezvousTable table{random_id(), {}};
  for (const auto& [rank, joiner] : session->joiners) table.blobs.push_back(joiner.request.blob);
  const auto shared = std::make_shared<const Frame>(Frame{kRendezvousTable, table.encode()});
  const std::string digest = sha256(shared->payload);
  const auto joiners = std::move(session->joiners);
  end(key, session, State::Done);
  // All used ids share one session, since a process may make groups for as long as it lives.
  static const auto& used = *new SessionPointer([] {
    auto done = std::make_shared<Session>();
    done->state = State::Done;
    return done;
  }());
  if (!session->derived) sessions_[key] = used;
  for (const auto& [rank, joiner] : joiners) {
    joiner.connection->send(kRendezvousSignature,
                            rendezvous_signature(kRendezvousTable, key, joiner.request.random, digest));
    joiner.connection->send(shared);
    joiner.connection->close(std::min(joiner.request.timeout, kMaxWaitSeconds));  // the rank may be paused
  }
}

void RendezvousService::fail(const Id128& key, const SessionPointer& session, const Status& failure) {
  THESEUS_WARN(failure.message());
  session->failure = failure;
  const auto joiners = std::move(session->joiners);
  end(key, session, State::Failed);
  for (const auto& [rank, joiner] : joiners) {
    session->told.insert(rank);
    send_error(joiner.connection, failure);
  }
}

// A derived id is forgotten when it fails, but ranks that join within `seconds` still get the reason.
void RendezvousService::fail_and_remember(const Id128& key, const SessionPointer& session, const Status& failure,
                                          double seconds) {
  fail(key, session, failure);
  if (!session->derived) return;
  sessions_[key] = session;
  ++derived_sessions_;
  session->timer =
      server_->loop().add_timer(std::min(seconds, kMaxWaitSeconds), [this, key, session] { forget(key, session); });
}

// The missing ranks cannot connect until these connections are closed; then they get the reason.
void RendezvousService::fail_waiting_sessions(const Status& cause) {
  const Status failure(cause.code(), "the process that serves this communicator's start (pid " +
                                         std::to_string(getpid()) + "): " + cause.message());
  const auto sessions = sessions_;  // failing changes the table
  for (const auto& [key, session] : sessions) {
    if (session->joiners.empty()) continue;
    fail_and_remember(key, session, failure, session->joiners.begin()->second.request.timeout);
  }
}

// Stops the session's timers. A derived id may be used again from then on.
void RendezvousService::forget(const Id128& key, const SessionPointer& session) {
  for (EventLoop::TimerId* timer : {&session->timer, &session->restart_timer}) {
    if (*timer != 0) server_->loop().remove_timer(std::exchange(*timer, 0));
  }
  if (!session->derived) return;
  sessions_.erase(key);
  --derived_sessions_;
}

void RendezvousService::left(const Id128& key, const FrameSession* connection, const std::string& how) {
  const auto found = sessions_.find(key);
  if (found == sessions_.end()) return;
  const SessionPointer session = found->second;
  const auto joiner =
      std::ranges::find(session->joiners, connection, [](const auto& each) { return each.second.connection.get(); });
  if (joiner == session->joiners.end()) return;
  const JoinRequest request = std::move(joiner->second.request);
  const std::string why = name_of(request) + " " + how + " while the communicator was being built";
  session->joiners.erase(joiner);
  // Rank 0 hands out the id, so its next attempt has another.
  if (!request.may_restart || request.rank == 0) return fail(key, session, Status::remote(why));
  session->vacated[request.rank] = why;
  await_restarts(key, session, static_cast<size_t>(request.ranks));
}

void RendezvousService::end(const Id128& key, const SessionPointer& session, State state) {
  session->state = state;
  session->joiners.clear();
  session->vacated.clear();
  forget(key, session);
}

}  // namespace theseus
