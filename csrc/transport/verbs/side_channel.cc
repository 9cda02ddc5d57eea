#include "transport/verbs/side_channel.h"

#include <sstream>
#include <utility>

#include "base/env.h"

namespace theseus::verbs {
namespace {

// Credit bounds the data, and all other frames are small.
constexpr size_t kMaxKeptSignalBytes = size_t{1} << 30;

}  // namespace

Status malformed_signal() {
  return Status::internal("malformed frame: check that all ranks run the same version of the library");
}

SideChannel::SideChannel(ProcessServer& server, Options options)
    : server_(server), options_(std::move(options)), timeout_(settings::heartbeat_timeout()) {}

// The session and its callbacks own the channel until end().
FrameSession::Options SideChannel::session_options() {
  const auto self = weak_from_this().lock();
  FrameSession::Options options;
  options.addresses = options_.listeners;
  options.max_frame_bytes = 2 * kShortWriteBytes;
  options.max_kept_bytes = kMaxKeptSignalBytes;
  options.timeout = timeout_;
  options.sets_up = true;
  options.on_frame = [self](const Frame& frame) { self->take(frame); };
  options.on_connect = [self] {
    self->publish_silence();
    if (self->answered_.exchange(true)) return;
    for (const auto& [connection, user] : self->users_) user.on_answer();
  };
  options.on_heartbeat = [self] { self->publish_silence(); };
  options.on_end = [self](FrameSession::End how, const std::string& why) {
    self->end(how == FrameSession::End::Closed ? Status() : Status::remote(why));
  };
  return options;
}

void SideChannel::dial(const Hello& hello) {
  server_.loop().post([self = weak_from_this().lock(), hello] {
    self->session_ = FrameSession::dial(self->server_, hello, {}, self->session_options());
  });
}

void SideChannel::accept(const Hello& hello, Socket socket, Admit admit) {
  if (end_.has_value()) return FrameSession::refuse(socket);
  if (session_ != nullptr) return session_->offer(hello, std::move(socket));
  admit_ = std::move(admit);
  session_ = FrameSession::accept(server_, hello, std::move(socket), session_options());
}

// What was posted before may still open a connection.
void SideChannel::retire() {
  admit_ = nullptr;
  server_.loop().post([self = weak_from_this().lock()] {
    self->retired_ = true;
    self->close_if_unused();
  });
}

uint32_t SideChannel::open(const StreamRequest& request, User user) {
  const uint32_t connection = ++last_connection_;
  server_.loop().post([self = weak_from_this().lock(), connection, user = std::move(user)] {
    if (self->end_.has_value()) return user.on_end(*self->end_);
    self->attach(connection, user);
    if (self->answered()) user.on_answer();
  });
  send(connection, Signal::Attach,
       WireWriter()
           .number(request.rail)
           .number(request.channel)
           .number(request.ring_bytes)
           .number(request.lanes)
           .take());
  return connection;
}

// Posted even on the watch thread, so that frames keep the order of the calls.
void SideChannel::send(uint32_t connection, Signal signal, std::string_view payload) {
  auto frame = std::make_shared<const Frame>(
      Frame{static_cast<uint32_t>(signal), WireWriter().number(connection).raw(payload).take()});
  server_.loop().post([self = weak_from_this().lock(), connection, frame = std::move(frame)] {
    if (!self->users_.contains(connection)) return;
    if (frame->type == static_cast<uint32_t>(Signal::Data)) self->session_->note_bulk_data();
    std::shared_ptr(self->session_)->send(frame);  // a copy: this may end it
  });
}

void SideChannel::close(uint32_t connection) {
  send(connection, Signal::Close, {});
  server_.loop().post([self = weak_from_this().lock(), connection] {
    self->users_.erase(connection);
    self->close_if_unused();
  });
}

// Frames for a connection that was closed here are dropped.
void SideChannel::take(const Frame& frame) {
  WireReader in(frame.payload);
  const auto connection = in.number<uint32_t>();
  const auto signal = static_cast<Signal>(frame.type);
  if (!in.ok() || (signal == Signal::Attach && !take_request(connection, in))) return end(malformed_signal());
  const auto user = users_.find(connection);
  if (user == users_.end() || signal == Signal::Attach) return;
  if (signal != Signal::Close) return user->second.on_frame({frame.type, in.raw(in.left())});
  users_.extract(user).mapped().on_end({});
  close_if_unused();
}

bool SideChannel::take_request(uint32_t connection, WireReader& in) {
  const StreamRequest request{in.number<int32_t>(), in.number<int32_t>(), in.number<uint64_t>(), in.number<uint32_t>()};
  if (!in.at_end() || users_.contains(connection)) return false;
  if (admit_ == nullptr || !admit_(weak_from_this().lock(), connection, request)) {
    std::shared_ptr(session_)->send(static_cast<uint32_t>(Signal::Close), WireWriter().number(connection).take());
  }
  return true;
}

void SideChannel::publish_silence() {
  if (session_ == nullptr) return;
  if (session_->overdue()) {
    const std::lock_guard lock(mutex_);
    tried_ = session_->attempts_text();
  }
  reached_ = session_->was_reached();
  silent_ = session_->silent_seconds();
}

// Patience is for outages and pauses, not for addresses that have never worked. A peer that is reached but has not yet
// answered has not yet opened its end.
Status SideChannel::check(double waited) const {
  std::pair<double, const char*> longest{timeout_, "THESEUS_HEARTBEAT_TIMEOUT"};
  if (reached_ && options_.patience > longest.first) longest = {options_.patience, "the group's timeout"};
  if (reached_ && !answered_ && settings::init_timeout() > longest.first)
    longest = {settings::init_timeout(), "THESEUS_INIT_TIMEOUT"};
  const auto [limit, name] = longest;
  if (std::min(waited, silent_.load()) <= silence_limit(limit)) return {};
  std::ostringstream text;
  const std::lock_guard lock(mutex_);
  text << "no path has worked for " << limit << " s (" << name << ")" << tried_;
  return Status::remote(text.str());
}

void SideChannel::end(const Status& why) {
  end_ = why;
  if (session_ != nullptr) std::exchange(session_, nullptr)->close();
  admit_ = nullptr;
  for (const auto& [connection, user] : std::exchange(users_, {})) user.on_end(why);
}

void SideChannel::close_if_unused() {
  if (retired_ && users_.empty() && !end_.has_value()) end({});
}

}  // namespace theseus::verbs
