// The part of Sender that serves NCCL's calls.
#include "net_plugin/site/sender.h"

#include "net_plugin/host_records.h"
#include "net_plugin/paths.h"
#include "net_plugin/unserved.h"

namespace theseus::nccl_net::site {

Result<bool> Sender::establish() {
  std::unique_lock lock = enter();
  if (std::string& handle = dialling_[kOwnLink].handle; !handle.empty()) {
    own_ = std::make_unique<Link>(access_, nics_[0], std::exchange(handle, {}), /*greets=*/false);
  }
  if (own_ == nullptr || !own_->establish()) {
    if (own_ != nullptr && !own_->status().ok()) fail(own_->status());
    if (own_ == nullptr && seems_deserted()) fail(receiver_has_left());
    THESEUS_TRY(failure_);
    return false;
  }
  lock.unlock();  // records_of() may wait for the watch thread
  std::vector<PathRecords> records;
  int fastest = 0;
  for (size_t path = 0; path < paths_; ++path) {
    records.push_back(records_of(id_of(path), peer_nics_[path]));
    fastest = std::max(fastest, nics_[path].megabits);
  }
  detours_ = std::make_unique<Detours>(records, 1, static_cast<uint32_t>(fastest),
                                       nics_[0].uses_rdma ? Detours::kRdmaTiming : Detours::kTcpTiming);
  return true;
}

bool Sender::take(uint32_t kind, WireReader& in) {
  if (paths_ == 0) {
    while (in.left() >= sizeof(NicId)) peer_nics_.push_back(in.number<NicId>());
    paths_ = std::min(nics_.size(), peer_nics_.size());
    return kind == kNics && paths_ > 0;
  }
  if (kind == kReport) {
    take_report(Report::decode(in));
    return true;
  }
  const auto link = in.number<uint32_t>(), attempt = in.number<uint32_t>(), bytes = in.number<uint32_t>();
  if (kind != kListens || (link != kOwnLink && (link >= paths_ || bytes <= kLineBytes))) return false;
  if (attempt == dialling_[link].attempt) {
    dialling_[link].handle = in.raw(kHandleBytes);
    dialling_[link].slot_bytes = bytes;
  }
  return true;
}

bool Sender::uses(const void* region) const {
  return any_send([region](const Send& send) { return send.buffer.region == region; });
}

Result<Request*> Sender::post(std::span<const Buffer> buffers) {
  warn_of_lost_priorities(access_.plugin->name);
  const auto lock = enter();
  if (failure_.ok()) advance();
  THESEUS_TRY(failure_);
  Stream& stream = streams_[buffers[0].tag];
  if (unused_.empty()) unused_.emplace_back();
  Send& send = unused_.front() = {{this}, buffers[0], stream.posted};
  if (!start(send)) {
    check_own_link();
    if ((divides_ || !is_agreed()) && seems_deserted()) fail(receiver_has_left());
    THESEUS_TRY(failure_);
    return nullptr;
  }
  ++stream.posted;
  stream.open.splice(stream.open.end(), unused_, unused_.begin());
  return &send;
}

bool Sender::start(Send& send) {
  if (!is_agreed() || (divides_ && send.number >= report_.of(send.buffer.tag).posted)) return false;
  const auto bytes = static_cast<uint32_t>(send.buffer.bytes);
  const Detours::Parts parts = detours_->divide(bytes, only_path(0) | (divides_ ? usable_ : 0));
  Buffer start = send.buffer;
  start.bytes = send.own_bytes = parts[0];
  send.request = own_->post({&start, 1});
  if (send.request == nullptr) return false;
  count_posted(0, start.bytes);
  for (size_t path = 1, offset = parts[0]; offset < bytes; offset += parts[path++]) {
    if (parts[path] > 0) send.parts.push_back({offset, parts[path], path});
  }
  // Only a piece tells the receiver the length.
  if (divides_ && send.parts.empty()) send.parts.push_back({bytes, 0});
  return true;
}

void Sender::count_posted(size_t path, size_t bytes) {
  const bool was_idle = detours_->in_flight(path) == 0;
  detours_->posted(path, bytes);
  if (was_idle) detours_->skip(path, now_ns_);
}

Result<bool> Sender::test(Request& request, int* sizes) {
  advance_lingering();
  const auto lock = enter();
  auto& send = static_cast<Send&>(request);
  const auto has_arrived = [&] { return send.parts.empty() || send.number < report_.of(send.buffer.tag).arrived; };
  const auto is_done = [&] {
    return send.request == nullptr && has_arrived() &&
           (send.ticket == 0 || (failure_.ok() && loopback().has_copied(send.ticket)));
  };
  if (failure_.ok() && !is_done()) advance();
  if (!is_done()) {
    check_own_link();
    if (!has_arrived() && seems_deserted()) fail(receiver_has_left());
    THESEUS_TRY(failure_);
    return false;
  }
  if (sizes != nullptr) *sizes = static_cast<int>(send.buffer.bytes);
  Stream& stream = streams_[send.buffer.tag];
  unused_.splice(unused_.begin(), stream.open, std::ranges::find(stream.open, send.number, &Send::number));
  return true;
}

// A link opens only inside NCCL's calls, so a pause between them does not count against its first attempt.
void Sender::read_clock() {
  const uint64_t before_ns = std::exchange(now_ns_, now_ns());
  if (now_ns_ - before_ns < stall_ns_ / kReportsOfStall) return;
  for (Dialling& dialling : dialling_) {
    if (dialling.failures == 1) dialling.again_at_ns += now_ns_ - before_ns;
  }
}

void Sender::advance() {
  read_clock();
  const bool was_busy = any_send([](const Send&) { return true; });
  const bool was_active = detours_->active();
  PathSet loaded = 0;
  for (size_t path = 0; path < paths_; ++path) loaded |= detours_->in_flight(path) > 0 ? only_path(path) : 0;
  // Without a request, NCCL has made no calls, and nothing could move.
  if (!was_busy) for_paths(usable_, [this](size_t index) { lanes_[index].moved_at_ns = now_ns_; });
  for (auto& [tag, stream] : streams_) {
    for (Send& send : stream.open) {
      if (send.request == nullptr) continue;
      if (!own_->test(send.request)) break;
      detours_->delivered(0, send.own_bytes);
    }
  }
  if (slot_bytes_ > 0 || detours_->wanted() != detours_->own() || has_divided_send()) advance_lanes();
  for_paths(loaded, [&](size_t path) { was_busy ? detours_->look(path, now_ns_) : detours_->skip(path, now_ns_); });
  detours_->set_troubled(troubled_ & ~only_path(0), now_ns_);
  detours_->review(now_ns_, was_busy);
  if (detours_->active() != was_active) {
    log_detour("the path from " + nics_[0].name + " to " + control_->other().host_name, *detours_);
  }
  // Divided messages wait for reports, so a slow device is better than a detour without the control session.
  set_division(detours_->active() && can_detour() && (divides_ || control_->answers()));
}

void Sender::set_division(bool divides) {
  if (std::exchange(divides_, divides) == divides) return;
  ++switches_;
  WireWriter out;
  out.number(static_cast<uint8_t>(divides));
  for (const auto& [tag, stream] : streams_) out.number(tag).number(stream.posted);
  control_->send(kDivide, out.take());
}

}  // namespace theseus::nccl_net::site
