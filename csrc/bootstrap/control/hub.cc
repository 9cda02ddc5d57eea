#include "bootstrap/control/hub.h"

#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <utility>

#include "base/env.h"
#include "base/log.h"
#include "base/wire.h"
#include "bootstrap/interfaces.h"

namespace theseus {
namespace {

constexpr size_t kMaxFrame = kMaxGatherBlob + 4096;
constexpr size_t kMaxQueuedToRank = size_t{1} << 30;
// A rank runs one gather at a time; more than this many open ones are those that their callers gave up on.
constexpr size_t kMaxOpenGathers = 16;
// Of texts that the hub keeps or passes on.
constexpr size_t kMaxLabel = 512;
constexpr size_t kMaxFailureMessage = 16 << 10;

std::string encode_departure(int rank, const Departure& departure) {
  return WireWriter().number(rank).take() + departure.encode();
}

std::string encode_gather_failure(uint64_t sequence, const Status& failure) {
  return WireWriter().number(sequence).number(static_cast<int32_t>(failure.code())).text(failure.message()).take();
}

Status late_for_meeting() { return Status::timeout("not all ranks came to the call in time"); }

std::string seconds_text(double seconds) {
  char text[32];
  std::snprintf(text, sizeof text, "%.3g s", seconds);
  return text;
}

}  // namespace

std::string encode_failure(const Status& failure, bool revocation) {
  return WireWriter()
      .number(static_cast<uint8_t>(revocation))
      .number(static_cast<int32_t>(failure.code()))
      .text(std::string_view(failure.message()).substr(0, kMaxFailureMessage))
      .take();
}

Status read_failure(WireReader& in) {
  const auto code = static_cast<Code>(in.number<int32_t>());
  const bool known = code > Code::Success && code <= Code::Timeout && code != Code::InProgress;
  return {known ? code : Code::RemoteError, in.text().substr(0, kMaxFailureMessage)};
}

std::string process_label() { return "host " + host_name() + ", pid " + std::to_string(getpid()); }

ControlHub::ControlHub(ProcessServer* server, const CommId& communicator, int ranks, std::optional<Patience> patience,
                       std::vector<std::vector<Address>> listeners)
    : server_(server),
      communicator_(communicator),
      members_(static_cast<size_t>(ranks)),
      timeout_(settings::heartbeat_timeout()),
      patience_(std::move(patience)),
      listeners_(std::move(listeners)),
      clock_(heartbeat_period(timeout_)) {
  listeners_.resize(members_.size());
}

void ControlHub::open() {
  const auto self = shared_from_this();
  server_->register_handler(communicator_, Purpose::ControlPlane, 0,
                            [self](const Hello& hello, Socket socket) { self->accept(hello, std::move(socket)); });
  server_->loop().run([self] {
    self->timer_ = self->server_->loop().add_timer(heartbeat_period(self->timeout_), [self] { self->tick(); });
  });
}

void ControlHub::accept(const Hello& hello, Socket socket) {
  const int rank = hello.source;
  if (ended_ || rank < 0 || rank >= static_cast<int>(members_.size())) return FrameSession::refuse(socket);
  Member& member = members_[static_cast<size_t>(rank)];
  if (member.session != nullptr) return member.session->offer(hello, std::move(socket));
  if (member.state != State::Absent) return FrameSession::refuse(socket);
  FrameSession::Options options;
  options.addresses = std::move(listeners_[static_cast<size_t>(rank)]);
  options.max_frame_bytes = kMaxFrame;
  options.max_kept_bytes = kMaxQueuedToRank;
  options.timeout = timeout_;
  const std::weak_ptr<ControlHub> weak = weak_from_this();
  options.on_frame = [weak, rank](const Frame& frame) {
    if (const auto self = weak.lock()) self->on_frame(rank, frame);
  };
  options.on_end = [weak, rank](FrameSession::End how, const std::string& why) {
    if (const auto self = weak.lock()) self->session_ended(rank, how, why);
  };
  member.session = FrameSession::accept(*server_, hello, std::move(socket), std::move(options));
  member.session->set_persistent(fails_open_);
}

void ControlHub::fail_open(bool fails_open) {
  fails_open_ = fails_open;
  for (const Member& member : members_) {
    if (member.session != nullptr) member.session->set_persistent(fails_open);
  }
}

void ControlHub::on_frame(int rank, const Frame& frame) {
  Member& member = members_[static_cast<size_t>(rank)];
  if (ended_ || member.state == State::Gone) return;
  const bool in_order = (member.state == State::Absent) == (frame.type == kControlIntroduce);
  if (!in_order || !dispatch(rank, frame)) expel(rank, "sent a malformed message on the control plane");
}

bool ControlHub::dispatch(int rank, const Frame& frame) {
  Member& member = members_[static_cast<size_t>(rank)];
  WireReader reader(frame.payload);
  switch (frame.type) {
    case kControlIntroduce: {
      const std::string label = reader.text().substr(0, kMaxLabel);
      if (reader.at_end()) introduce(rank, label);
      break;
    }
    case kControlHeartbeat:
      member.progress.request = reader.number<uint64_t>();
      member.progress.signature_hash = reader.number<uint32_t>();
      member.waits_in = reader.text().substr(0, kMaxLabel);
      if (reader.at_end()) compare_waiting(rank);
      break;
    case kControlGather: {
      const auto sequence = reader.number<uint64_t>();
      std::string blob = reader.text();
      if (blob.size() > kMaxGatherBlob) return false;
      if (reader.at_end()) contribute(rank, sequence, std::move(blob));
      break;
    }
    case kControlWithdraw: {
      const auto sequence = reader.number<uint64_t>();
      if (reader.at_end()) withdraw(sequence);
      break;
    }
    case kControlFail: {
      const bool revocation = reader.number<uint8_t>() != 0;
      const Status failure = read_failure(reader);
      if (reader.at_end()) failed(rank, failure, revocation);
      break;
    }
    case kControlCalls:
      // Where two ranks differ, one of them differs from any third: the first rank's calls are enough.
      if (!std::exchange(showed_calls_, true)) broadcast(kControlCalls, frame.payload, rank);
      return true;
    case kControlMessage: return forward_message(rank, reader);
    case kControlGoodbye: {
      const Departure departure = Departure::read(reader);
      if (reader.at_end()) depart(rank, departure);
      break;
    }
    case kControlExiting:
      member.departure = Departure::read(reader);
      // The hub ends with rank 0's process, and cannot pass this on afterwards.
      if (reader.at_end() && rank == 0) broadcast(kControlExiting, frame.payload, rank);
      break;
    default: return false;
  }
  return reader.at_end();
}

// Ranks that wait in the same request with different signatures would wait for ever.
void ControlHub::compare_waiting(int rank) {
  const Member& one = members_[static_cast<size_t>(rank)];
  if (one.waits_in.empty() || one.progress.request == 0 || reported_mismatch_) return;
  for (size_t i = 0; i < members_.size(); ++i) {
    const Member& other = members_[i];
    if (other.state != State::Present || other.waits_in.empty() || other.progress.request != one.progress.request ||
        other.progress.signature_hash == one.progress.signature_hash) {
      continue;
    }
    reported_mismatch_ = true;
    return failed(-1, Status::usage("mismatched calls: rank " + std::to_string(i) + " runs " + other.waits_in +
                                    ", but rank " + std::to_string(rank) + " runs " + one.waits_in));
  }
}

void ControlHub::introduce(int rank, const std::string& label) {
  Member& member = members_[static_cast<size_t>(rank)];
  member.state = State::Present;
  member.label = label;
  member.progress.rank = rank;
  member.session->send(kControlWelcome, WireWriter().text(process_label()).take());
  if (!first_failure_.empty()) member.session->send(kControlFail, first_failure_);
  // A rank that joins late needs the earlier departures too: after rank 0's, the end of the hub means something else.
  for (size_t other = 0; other < members_.size(); ++other) {
    const std::optional<Departure>& departure = members_[other].departure;
    if (members_[other].state != State::Gone || !departure.has_value()) continue;
    member.session->send(kControlGoodbye, encode_departure(static_cast<int>(other), *departure));
  }
}

void ControlHub::contribute(int rank, uint64_t sequence, std::string blob) {
  if (sequence <= withdrawn_) {
    return members_[static_cast<size_t>(rank)].session->send(kControlGatherFailed,
                                                             encode_gather_failure(sequence, late_for_meeting()));
  }
  if (gathers_.size() >= kMaxOpenGathers && gathers_.count(sequence) == 0) {
    fail_gather(gathers_.begin()->first, Status::internal("too many unfinished exchanges on the control plane"));
  }
  Gather& gather = gathers_[sequence];
  gather.blobs.resize(members_.size());
  auto& slot = gather.blobs[static_cast<size_t>(rank)];
  if (slot.has_value()) return;
  slot = std::move(blob);
  if (++gather.count < static_cast<int>(members_.size())) return review_gathers();
  WireWriter table;
  table.number(sequence);
  for (const auto& entry : gather.blobs) table.text(entry.value_or(""));
  gathers_.erase(sequence);
  broadcast(kControlTable, table.take(), -1);
}

void ControlHub::fail_gather(uint64_t sequence, const Status& failure) {
  gathers_.erase(sequence);
  broadcast(kControlGatherFailed, encode_gather_failure(sequence, failure), -1);
}

void ControlHub::withdraw(uint64_t sequence) {
  if (!gathers_.contains(sequence)) return;
  withdrawn_ = std::max(withdrawn_, sequence);
  fail_gather(sequence, late_for_meeting());
}

// A gather that a rank has not contributed to, and never will, cannot end.
void ControlHub::review_gathers() {
  std::map<uint64_t, Status> hopeless;
  for (const auto& [sequence, gather] : gathers_) {
    for (size_t rank = 0; rank < members_.size(); ++rank) {
      if (gather.blobs[rank].has_value() || members_[rank].state != State::Gone) continue;
      hopeless[sequence] = Status::remote(members_[rank].departure.value_or(Departure()).message);
      break;
    }
  }
  for (const auto& [sequence, failure] : hopeless) fail_gather(sequence, failure);
}

void ControlHub::session_ended(int rank, FrameSession::End how, const std::string& why) {
  const Member& member = members_[static_cast<size_t>(rank)];
  if (ended_ || member.state == State::Gone) return;
  if (how == FrameSession::End::Broken) return expel(rank, "was disconnected: " + why);
  const Departure departure = member.departure.value_or(Departure::abrupt(name_of(rank)));
  if (departure.kind != Departure::Kind::Orderly) THESEUS_WARN(departure.message);
  depart(rank, departure);
}

void ControlHub::depart(int rank, const Departure& departure) {
  Member& member = members_[static_cast<size_t>(rank)];
  if (member.state == State::Gone) return;
  member.state = State::Gone;
  member.departure = departure;
  if (member.session != nullptr) member.session->close();
  broadcast(kControlGoodbye, encode_departure(rank, departure), rank);
  review_gathers();
  end_if_empty();
}

// A silent or misbehaving rank may still be running, so its expulsion is a failure, which is sent to it as well.
void ControlHub::expel(int rank, const std::string& what) {
  const Status failure = Status::remote(name_of(rank) + " " + what);
  const Member& member = members_[static_cast<size_t>(rank)];
  if (!fails_open_) {
    if (member.session != nullptr) member.session->send(kControlFail, encode_failure(failure));
    failed(rank, failure);
  }
  depart(rank, {Departure::Kind::Abnormal, failure.message()});
}

// Every rank keeps its first failure, so later ones need not travel.
void ControlHub::failed(int source, const Status& failure, bool revocation) {
  if (!first_failure_.empty()) return;
  THESEUS_WARN(failure.message());
  first_failure_ = encode_failure(failure, revocation);
  broadcast(kControlFail, first_failure_, source);
}

bool ControlHub::forward_message(int source, WireReader& reader) {
  const auto destination = static_cast<size_t>(reader.number<int32_t>());
  const std::string message = reader.text();
  if (!reader.at_end() || destination >= members_.size()) return false;
  if (const Member& member = members_[destination]; member.state == State::Present) {
    member.session->send(kControlMessage, WireWriter().number<int32_t>(source).text(message).take());
  }
  return true;
}

void ControlHub::broadcast(uint32_t type, const std::string& payload, int except) {
  const auto frame = std::make_shared<const Frame>(Frame{type, payload});
  for (size_t rank = 0; rank < members_.size(); ++rank) {
    if (members_[rank].state == State::Present && static_cast<int>(rank) != except) {
      // A send that breaks the session calls session_ended(), which changes states but never the vector.
      members_[rank].session->send(frame);
    }
  }
}

void ControlHub::tick() {
  const auto self = shared_from_this();
  waited_ += clock_.tick();
  const std::string heartbeat = slowest();
  for (int rank = 0; rank < static_cast<int>(members_.size()); ++rank) {
    const Member& member = members_[static_cast<size_t>(rank)];
    if (member.state == State::Present) {
      member.session->heartbeat(kControlHeartbeat, heartbeat);
      if (member.session->overdue() && !patience_ && !fails_open_) expel(rank, member.session->silence_text(0));
    } else if (member.state == State::Absent && waited_ > silence_limit(timeout_)) {
      if (fails_open_ || (patience_ && patience_->may_still_come(rank))) continue;
      expel(rank, "did not come to the communicator's control plane within " + seconds_text(timeout_) +
                      " (THESEUS_HEARTBEAT_TIMEOUT): it has ended, or cannot reach the address of rank 0 (see "
                      "NCCL_SOCKET_IFNAME)");
    }
  }
  report_outage();
}

void ControlHub::report_outage() {
  // Once a rank has left, adaptation does not resume.
  if (!fails_open_ || std::ranges::count(members_, State::Gone, &Member::state) > 0) return outage_.drop();
  const auto silent = std::ranges::find_if(
      members_, [](const Member& member) { return member.state == State::Present && member.session->overdue(); });
  if (silent == members_.end()) return outage_.update("");
  outage_.update(name_of(static_cast<int>(silent - members_.begin())) + " " + silent->session->silence_text());
}

void ControlHub::end_if_empty() {
  const bool empty = std::none_of(members_.begin(), members_.end(), [](const Member& member) {
    return member.state == State::Absent || member.state == State::Present;
  });
  if (!empty || ended_) return;
  ended_ = true;
  outage_.drop();
  server_->loop().remove_timer(timer_);
  // The handler and the timer own this object; the caller still runs in it.
  server_->loop().post([self = shared_from_this()] {
    self->server_->unregister_handler(self->communicator_, Purpose::ControlPlane, 0);
  });
}

std::string ControlHub::name_of(int rank) const {
  const std::string& label = members_[static_cast<size_t>(rank)].label;
  return "rank " + std::to_string(rank) + (label.empty() ? "" : " (" + label + ")");
}

std::string ControlHub::slowest() const {
  Progress slowest;
  for (const Member& member : members_) {
    if (member.state != State::Present) continue;
    if (slowest.rank < 0 || member.progress.request < slowest.request) slowest = member.progress;
  }
  return WireWriter()
      .number(static_cast<int32_t>(slowest.rank))
      .number(slowest.request)
      .number(slowest.signature_hash)
      .take();
}

}  // namespace theseus
