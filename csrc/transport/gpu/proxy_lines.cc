#include "transport/gpu/proxy_lines.h"

#include <algorithm>
#include <cstring>

namespace theseus {
namespace {

constexpr uint32_t kHalf = sizeof(uint32_t);  // the data of a word
constexpr size_t kWordsOfALine = device::kLineBytes / sizeof(device::U64);

uint64_t load_word(const device::U64& word) { return __atomic_load_n(&word, __ATOMIC_ACQUIRE); }
void store_word(device::U64& word, uint32_t flag, uint32_t data) {
  __atomic_store_n(&word, uint64_t{flag} << 32 | data, __ATOMIC_RELEASE);
}

}  // namespace

MessageLines::MessageLines(const device::Link& link, uint64_t number)
    : words_(link.lines + (number - 1) % link.slot_count * link.line_count * kWordsOfALine),
      count_(link.line_count),
      flag_(static_cast<uint32_t>(number)),
      sweeps_(number > device::kLineSweep && (number - 1) % device::kLineSweep < link.slot_count) {}

std::optional<MessageHead> MessageLines::poll() const {
  const auto is_written = [this](const device::U64& word) { return load_word(word) >> 32 == flag_; };
  if (!std::all_of(words_, words_ + kWordsOfALine, is_written)) return std::nullopt;
  const MessageHead head{static_cast<uint32_t>(load_word(words_[0])), static_cast<uint32_t>(load_word(words_[1]))};
  if (fits(head.bytes) && !std::all_of(words_, words_ + device::lines_for(head.bytes) * kWordsOfALine, is_written)) {
    return std::nullopt;
  }
  return head;
}

void MessageLines::read(void* to, uint32_t bytes) const {
  for (uint32_t at = 0; at < bytes; at += kHalf) {
    const auto data = static_cast<uint32_t>(load_word(words_[kWordsOfALine + at / kHalf]));
    std::memcpy(static_cast<uint8_t*>(to) + at, &data, std::min(kHalf, bytes - at));
  }
}

void MessageLines::write(const MessageHead& head, const void* data) const {
  for (size_t word = 0; sweeps_ && word < count_ * kWordsOfALine; ++word) store_word(words_[word], flag_ - 1, 0);
  const uint32_t padded = fits(head.bytes) ? (device::lines_for(head.bytes) - 1) * device::kLineData : 0;
  for (uint32_t at = 0; at < padded; at += kHalf) {
    uint32_t half = 0;
    if (at < head.bytes) std::memcpy(&half, static_cast<const uint8_t*>(data) + at, std::min(kHalf, head.bytes - at));
    store_word(words_[kWordsOfALine + at / kHalf], flag_, half);
  }
  store_word(words_[0], flag_, head.bytes);
  store_word(words_[1], flag_, head.tag);
}

}  // namespace theseus
