#include "transport/tcp/acknowledgements.h"

#include <linux/tcp.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <utility>

namespace theseus {
namespace {

// The kernel ends the delay by itself when its timer fires, so it is renewed after each batch of reads that was quick.
constexpr int kReadsInBatch = 16;
constexpr uint64_t kLongestBatchNs = 16'000'000;

void set_prompt(int fd, int prompt) { setsockopt(fd, IPPROTO_TCP, TCP_QUICKACK, &prompt, sizeof prompt); }

}  // namespace

void Acknowledgements::on_read(bool of_long_message) {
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
  if (delaying_) {
    set_prompt(fd_, 0);
  } else if (held_) {
    send();
  }
}

void Acknowledgements::send() {
  held_ = false;
  set_prompt(fd_, 1);  // this sends what is due
  if (delaying_) set_prompt(fd_, 0);
}

}  // namespace theseus
