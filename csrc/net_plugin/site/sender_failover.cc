// The part of Sender that finds the own link dead, closes it where that is safe, and opens the next.
//
// A send also waits when its receiver is late. So a sender that waits asks for reports, and counts only those that show
// the receiver waiting for the same message.
#include "net_plugin/site/sender.h"
#include "transport/backend.h"

namespace theseus::nccl_net::site {
namespace {

constexpr const char* kLostMessage =
    "the plugin has completed a send that is not known to have arrived, and NCCL may have reused its buffer";

}  // namespace

void Sender::take_report(Report report) {
  const bool is_called = report.calls != report_.calls;
  const auto has_moved = [this](const auto& each) { return each.second.arrived > report_.of(each.first).arrived; };
  if (std::ranges::any_of(report.tags, has_moved)) stalls_ = 0;
  for (size_t index = 0; index < paths_; ++index) {
    Lane& lane = lanes_[index];
    if (has_asked_ && is_called) ++lane.stalls;
    if (report.pieces[index] >= lane.done || report.pieces[index] > report_.pieces[index]) lane.stalls = 0;
  }
  report_ = std::move(report);
  if (std::exchange(has_asked_, false)) {
    // If only the acknowledgement is lost, the receiver has nothing to be called for.
    const bool is_unacknowledged = any_send([this](const Send& send) {
      return send.request != nullptr && send.number < report_.of(send.buffer.tag).arrived;
    });
    own_stalls_ = is_unacknowledged || (is_called && own_is_awaited()) ? own_stalls_ + 1 : 0;
    stalls_ = own_stalls_ > 0 || (is_called && pieces_are_awaited()) ? stalls_ + 1 : 0;
  }
  // NCCL may never call this end again.
  if (report_.own_failed && has_lost_message()) give_up(kLostMessage);
}

bool Sender::own_is_awaited() const {
  const auto is_refused = [this](const auto& each) {
    return each.second.refused && each.second.posted < report_.of(each.first).due;
  };
  if (has_lost_message() && !may_wait_for_group()) return true;
  return std::ranges::any_of(streams_, is_refused) || any_send([this](const Send& send) {
           return send.request != nullptr && send.number < report_.of(send.buffer.tag).due;
         });
}

// A grouped receive may also wait for a message that NCCL has not sent yet.
bool Sender::may_wait_for_group() const {
  const auto is_unsent = [this](const auto& each) {
    const auto stream = streams_.find(each.first);
    return (stream == streams_.end() ? 0 : stream->second.posted) < each.second.due;
  };
  return report_.own_open && report_.tags.size() > 1 && std::ranges::any_of(report_.tags, is_unsent);
}

bool Sender::pieces_are_awaited() const {
  return !may_wait_for_group() && any_send([this](const Send& send) {
    const Report::Counts counts = report_.of(send.buffer.tag);
    return !send.parts.empty() && send.number >= counts.arrived && send.number < counts.due;
  });
}

bool Sender::has_lost_message() const {
  return std::ranges::any_of(
      streams_, [this](const auto& each) { return each.second.released > report_.of(each.first).arrived; });
}

// To closing the own link; empty if there is none.
std::string Sender::obstacle() const {
  if (paths_ == 1) return "one of the ends has no other device";
  if (has_lost_message()) return kLostMessage;
  if (report_.shares_keys) {
    return "other connections have registered the receiver's buffer, so closing this one may not stop a late write "
           "(NCCL_NET_SHARED_BUFFERS=0 gives each its own)";
  }
  // With nothing to resend, NCCL may not call the receiver, which then opens no lane.
  const auto is_settled = [this](const auto& each) {
    const Report::Counts counts = report_.of(each.first);
    return counts.arrived >= std::min(counts.posted, each.second.posted + (each.second.refused ? 1 : 0));
  };
  if (can_detour() || std::ranges::all_of(streams_, is_settled)) return "";
  if (reaches_memory() && report_.reaches_memory) return "no other device reaches the receiver";
  return "the buffers are on a GPU, which only that device may access, and it cannot send to itself";
}

void Sender::give_up(const std::string& why) {
  const bool has_error = own_ != nullptr && !own_->status().ok();
  fail(Status::remote((has_error ? own_->status().message() : "nothing arrives over " + nics_[0].name) +
                      ", and that cannot be healed safely: " + why +
                      "; mend the NIC or exclude it, and restart the job"));
}

// A plugin that has reported no error may yet deliver, as one on TCP does after an outage.
uint64_t Sender::longest_stall_ns() const {
  return control_->waits_like_nccl() && own_works() ? static_cast<uint64_t>(1e9 * kTcpRetrySeconds) : patience_ns_;
}

void Sender::watch_own_link() {
  const bool is_broken = !reopens_ && !own_works();
  if (paths_ == 1) return is_broken ? give_up(obstacle()) : void();
  const uint64_t pause_ns = stall_ns_ / kReportsOfStall;
  if (ask_at_ns_ == 0) ask_at_ns_ = now_ns_ + pause_ns;
  if (!has_asked_ && (now_ns_ >= ask_at_ns_ || (is_broken && !suspects_own_))) {
    control_->send(kAsk, {});
    has_asked_ = true;
    ask_at_ns_ = now_ns_ + pause_ns;
  }
  if (static_cast<uint64_t>(stalls_) * pause_ns > longest_stall_ns()) {
    const std::string why = obstacle();
    return give_up(why.empty() ? "the detours deliver nothing either" : why);
  }
  if (has_asked_ && !own_works() && now_ns_ > ask_at_ns_ + patience_ns_) return give_up("the receiver does not answer");
  if (reopens_) return reopen_own_link();
  suspects_own_ = is_broken || own_stalls_ >= kReportsOfStall;
  if (!suspects_own_ || has_asked_) return;
  check_own_link();
  // A silent link may only be slow, and closing may end the device's other connections (Link::discard).
  if (!is_broken && static_cast<uint64_t>(own_stalls_) * pause_ns < patience_ns_ / 2) return;
  if (failure_.ok() && obstacle().empty()) abandon_own_link();
}

void Sender::reopen_own_link() {
  Dialling& dialling = dialling_[kOwnLink];
  if (!dialling.handle.empty()) {
    own_ = std::make_unique<Link>(access_, nics_[0], std::exchange(dialling.handle, {}), /*greets=*/true);
  }
  if (own_ != nullptr && own_->establish() && report_.attempt == dialling.attempt && own_works()) {
    reopens_ = false;
    dialling.failures = 0;
  } else if (now_ns_ >= dialling.again_at_ns) {
    abandon_own_link();
  }
}

// Nothing is resent until the receiver reports that it has closed its end too.
void Sender::abandon_own_link() {
  own_.reset();
  for (auto& [tag, stream] : streams_) {
    for (Send& send : stream.open) {
      if (std::exchange(send.request, nullptr) != nullptr) detours_->lost(0, send.own_bytes);
      if (send.own_bytes > 0 || send.parts.empty()) send.parts.push_back({0, std::exchange(send.own_bytes, 0)});
    }
  }
  reopens_ = true;
  suspects_own_ = false;
  own_stalls_ = 0;
  set_division(true);
  dial(kOwnLink);
}

}  // namespace theseus::nccl_net::site
