#include "transport/tcp/acknowledgements.h"

#include <linux/tcp.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <utility>

namespace theseus {
namespace {

// Fewer than the ten segments of TCP's initial congestion window.
constexpr int kReadsInBatch = 8;
// After longer gaps between messages, the sender's kernel would take the missing acknowledgement for a loss.
constexpr uint64_t kLongestBatchNs = 8'000'000;
// More than the wait for a peer that makes the same calls at the same time.
constexpr int kEmptyReadsBeforeSending = 32;

void set_prompt(int fd, int prompt) { setsockopt(fd, IPPROTO_TCP, TCP_QUICKACK, &prompt, sizeof prompt); }

}  // namespace

void Acknowledgements::on_read(bool of_long_message) {
  empty_reads_ = 0;
  if (of_long_message) {
    short_reads_ = 0;
    if (std::exchange(delaying_, false)) send();
    return;
  }
  held_ = delaying_;
  if (++short_reads_ < kReadsInBatch) return;
  short_reads_ = 0;
  const uint64_t now = clock_();
  delaying_ = now - std::exchange(batch_began_ns_, now) < kLongestBatchNs;
  if (delaying_ || held_) send();
}

void Acknowledgements::on_empty_read() {
  if (held_ && ++empty_reads_ >= kEmptyReadsBeforeSending) send();
}

void Acknowledgements::send() {
  held_ = false;
  set_prompt(fd_, 1);  // this sends what is due
  if (delaying_) set_prompt(fd_, 0);
}

}  // namespace theseus
