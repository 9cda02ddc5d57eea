#include "engines/cuda/execution/cuda_departures.h"

#include <algorithm>
#include <array>
#include <cstring>
#include <vector>

#include "transport/gpu/end_marker.h"

namespace theseus {
namespace {

constexpr size_t kWordsPerLine = device::kLineBytes / sizeof(device::U64);

size_t slot_of(const device::Link& link, uint64_t number) { return (number - 1) % link.slot_count; }

device::U64* lines_of(const device::Link& link, uint64_t number) {
  return link.lines + slot_of(link, number) * link.line_count * kWordsPerLine;
}

}  // namespace

CudaDepartures::~CudaDepartures() {
  if (stream_ != nullptr) (void)device_.driver().destroy_stream(device_.ordinal(), stream_);
}

int CudaDepartures::marked() const {
  const int near = marked_.load(std::memory_order_acquire);
  return near >= 0 || device_.proxy() == nullptr ? near : device_.proxy()->marked();
}

Result<int> CudaDepartures::inspect(const Departures& departures) {
  for (const CudaDevice::End& end : device_.ends()) {
    departures.probe(end.peer);
    if (device_.is_far(end.peer) || !departures.find(end.peer).has_value()) continue;
    const Result<bool> stuck = inspect(end);
    if (!stuck.ok()) return stuck.status();
    if (*stuck) return end.peer;
  }
  return device_.proxy() == nullptr ? -1 : device_.proxy()->stuck_on();
}

// The peer has stopped writing, so `taken` of an outgoing end is final, and so are the slots of an incoming one. Even
// if a kernel has advanced meanwhile, the message that was next is still found.
Result<bool> CudaDepartures::inspect(const CudaDevice::End& end) {
  if (!end.outgoing && ended_.contains(end.link.posted)) return false;
  device::U64 taken = 0;
  THESEUS_TRY(copy(&taken, end.link.taken, sizeof taken));
  const Result<Slot> slot = state_of(end.link, taken + (end.outgoing ? end.link.slot_count : 1));
  if (!slot.ok()) return slot.status();
  if (end.outgoing) return *slot != Slot::Empty;
  if (*slot == Slot::Empty) THESEUS_TRY(post_marker(end, taken + 1));
  return *slot == Slot::Partial;
}

Result<CudaDepartures::Slot> CudaDepartures::state_of(const device::Link& link, uint64_t number) {
  device::U64 posted = 0;
  THESEUS_TRY(copy(&posted, link.posted + slot_of(link, number), sizeof posted));
  if (posted >> 48 == (number & 0xffff)) return Slot::Whole;
  if (link.line_count == 0) return Slot::Empty;
  std::vector<device::U64> words(link.line_count * kWordsPerLine);
  THESEUS_TRY(copy(words.data(), lines_of(link, number), words.size() * sizeof words[0]));
  const auto written = [number](device::U64 word) { return word >> 32 == static_cast<device::U32>(number); };
  if (!written(words[0]) || !written(words[1])) return Slot::Empty;
  const auto bytes = std::min(static_cast<device::U32>(words[0]), device::longest_ll_message(link.line_count));
  const auto end = words.begin() + static_cast<std::ptrdiff_t>(device::lines_for(bytes) * kWordsPerLine);
  return std::all_of(words.begin(), end, written) ? Slot::Whole : Slot::Partial;
}

// Posts it in both protocols, since the next kernel may use either.
Status CudaDepartures::post_marker(const CudaDevice::End& end, uint64_t number) {
  const device::Link& link = end.link;
  ended_.insert(link.posted);
  marked_.store(end.peer, std::memory_order_release);
  const device::TransferHead head = end_marker_head(end.peer);
  THESEUS_TRY(copy(link.slots + slot_of(link, number) * link.slot_bytes, &head, sizeof head));
  const device::U64 posted = device::posted_word(number, 0, kEndMarkerBytes);
  THESEUS_TRY(copy(link.posted + slot_of(link, number), &posted, sizeof posted));
  if (link.line_count == 0) return {};
  std::array<device::U32, kWordsPerLine + sizeof head / sizeof(device::U32)> data{kEndMarkerBytes, 0};
  std::memcpy(&data[kWordsPerLine], &head, sizeof head);
  std::array<device::U64, data.size()> words{};
  std::transform(data.begin(), data.end(), words.begin(), [number](device::U32 half) { return number << 32 | half; });
  return copy(lines_of(link, number), words.data(), sizeof words);
}

Status CudaDepartures::copy(void* to, const void* from, size_t bytes) {
  cuda::Driver& driver = device_.driver();
  if (stream_ == nullptr) {
    const Result<cuda::Stream> made = driver.create_stream(device_.ordinal());
    if (!made.ok()) return made.status();
    stream_ = *made;
  }
  THESEUS_TRY(driver.copy(device_.ordinal(), to, from, bytes, stream_));
  return driver.synchronize(device_.ordinal(), stream_);
}

}  // namespace theseus
