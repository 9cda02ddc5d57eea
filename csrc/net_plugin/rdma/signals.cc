#include "net_plugin/rdma/signals.h"

#include <algorithm>
#include <utility>

#include "base/hash.h"

namespace theseus::nccl_net {
namespace {

// The bytes that have come, and the position of those that follow.
constexpr size_t kSegmentHeaderBytes = 2 * sizeof(uint64_t);
constexpr uint64_t kMostUntoldBytes = 16 << 10;

uint64_t checksum_of(std::string_view segment) { return hash_bytes(segment.data(), segment.size()) | 1; }

}  // namespace

std::string Signals::segment(size_t from, size_t most) const {
  const std::string_view bytes = std::string_view(unconfirmed_).substr(from, most);
  return WireWriter().number(received_).number(confirmed_ + from).raw(bytes).take();
}

std::string Signals::add(Signal signal, std::string_view payload) {
  const size_t from = unconfirmed_.size();
  unconfirmed_ += WireWriter().number(static_cast<uint32_t>(signal)).text(payload).take();
  told_ = received_;
  return segment(from, SIZE_MAX);
}

std::optional<std::string> Signals::confirmation() {
  if (received_ < told_ + kMostUntoldBytes) return std::nullopt;
  told_ = received_;
  return segment(0, 0);
}

bool Signals::take(std::string_view segment) {
  WireReader in(segment);
  const auto confirmed = std::max(in.number<uint64_t>(), confirmed_);
  const auto position = in.number<uint64_t>();
  if (!in.ok() || confirmed - confirmed_ > unconfirmed_.size() || position > received_) return false;
  unconfirmed_.erase(0, confirmed - confirmed_);
  confirmed_ = confirmed;
  const size_t fresh = in.left() - std::min<uint64_t>(in.left(), received_ - position);
  unread_ += segment.substr(segment.size() - fresh);
  received_ += fresh;
  return true;
}

std::optional<Frame> Signals::next() {
  WireReader in(unread_);
  Frame frame{in.number<uint32_t>(), in.text()};
  if (!in.ok()) return std::nullopt;
  unread_.erase(0, unread_.size() - in.left());
  return frame;
}

// What is torn or overwritten here comes again.
void Signals::take_mail(Mail& mail) {
  if (__atomic_load_n(&mail.checksum, __ATOMIC_ACQUIRE) == 0) return;
  const Mail copy = mail;
  const std::string_view segment(copy.segment.data(), std::min<size_t>(copy.bytes, copy.segment.size()));
  if (checksum_of(segment) != copy.checksum) return;
  __atomic_store_n(&mail.checksum, 0, __ATOMIC_RELEASE);
  owes_answer_ |= take(segment) && segment.size() > kSegmentHeaderBytes;
}

bool Signals::needs_mail(bool session_is_silent) {
  return std::exchange(owes_answer_, false) || (session_is_silent && !unconfirmed_.empty());
}

void Signals::write_mail(Mail& mail) const {
  const std::string bytes = segment(0, mail.segment.size() - kSegmentHeaderBytes);
  mail.bytes = bytes.copy(mail.segment.data(), bytes.size());
  mail.checksum = checksum_of(bytes);
}

}  // namespace theseus::nccl_net
