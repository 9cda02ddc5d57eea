#include "kernels/copy.h"

#if defined(__x86_64__)
#include <immintrin.h>
#endif

namespace theseus {

#if defined(__x86_64__)

namespace {

constexpr size_t kLine = 64;
constexpr size_t kPage = 4096;

// The processor's own prefetching stops at the end of each page. This may reach beyond the source, and cannot fault.
inline void prefetch_next_page(const char* src) { __builtin_prefetch(src + kPage); }

// Below this the fence and the trip to memory cost more than the caches do.
constexpr size_t kSmallestStream = 512;

// `dst` is aligned to a line, so each group of four stores fills one write-combining buffer.
void stream_lines(char* dst, const char* src, size_t lines) {
  for (size_t line = 0; line < lines; ++line, dst += kLine, src += kLine) {
    prefetch_next_page(src);
    __m128i part[4];
    __builtin_memcpy(part, src, kLine);
    __m128i* const to = reinterpret_cast<__m128i*>(dst);
    _mm_stream_si128(to + 0, part[0]);
    _mm_stream_si128(to + 1, part[1]);
    _mm_stream_si128(to + 2, part[2]);
    _mm_stream_si128(to + 3, part[3]);
  }
}

// Longer copies do not fit the caches, and the C library streams them.
constexpr size_t kLargestByVectors = 4 << 20;

// On AMD's processors, the string instruction that glibc may use is at times three times slower than a loop
// when it reads what another core has written.
bool prefers_vectors() noexcept {
  __builtin_cpu_init();
  return __builtin_cpu_is("amd") && __builtin_cpu_supports("avx2");
}
const bool receives_by_vectors = prefers_vectors();
// For other copies, that instruction is faster on Zen 5. Its predecessors keep the loop, as they have not been
// measured.
const bool always_by_vectors = receives_by_vectors && (__builtin_cpu_is("amdfam17h") || __builtin_cpu_is("amdfam19h"));

__attribute__((target("avx2"))) inline void copy_line(char* dst, const char* src) {
  const __m256i low = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(src));
  const __m256i high = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(src) + 1);
  _mm256_storeu_si256(reinterpret_cast<__m256i*>(dst), low);
  _mm256_storeu_si256(reinterpret_cast<__m256i*>(dst) + 1, high);
}

// The first and the last line overlap their neighbours, so that all other stores are aligned.
__attribute__((target("avx2"))) void copy_by_vectors(char* dst, const char* src, size_t bytes) {
  copy_line(dst, src);
#pragma GCC unroll 2
  for (size_t at = kLine - reinterpret_cast<uintptr_t>(dst) % kLine; at + kLine < bytes; at += kLine) {
    prefetch_next_page(src + at);
    copy_line(dst + at, src + at);
  }
  copy_line(dst + bytes - kLine, src + bytes - kLine);
}

inline void copy_either_way(bool by_vectors, void* dst, const void* src, size_t bytes) {
  if (by_vectors && bytes <= kLargestByVectors) {
    copy_by_vectors(static_cast<char*>(dst), static_cast<const char*>(src), bytes);
  } else {
    std::memcpy(dst, src, bytes);
  }
}

}  // namespace

void copy_detail::copy_long(void* dst, const void* src, size_t bytes) {
  copy_either_way(always_by_vectors, dst, src, bytes);
}

void copy_detail::copy_long_received(void* dst, const void* src, size_t bytes) {
  copy_either_way(receives_by_vectors, dst, src, bytes);
}

void copy_streaming(void* dst, const void* src, size_t bytes) {
  if (bytes < kSmallestStream) {
    copy_bytes(dst, src, bytes);
    return;
  }
  char* const to = static_cast<char*>(dst);
  const char* const from = static_cast<const char*>(src);
  const size_t head = (kLine - reinterpret_cast<uintptr_t>(to) % kLine) % kLine;
  copy_bytes(to, from, head);
  const size_t lines = (bytes - head) / kLine;
  stream_lines(to + head, from + head, lines);
  const size_t done = head + lines * kLine;
  copy_bytes(to + done, from + done, bytes - done);
  _mm_sfence();
}

#else

void copy_detail::copy_long(void* dst, const void* src, size_t bytes) { std::memcpy(dst, src, bytes); }

void copy_detail::copy_long_received(void* dst, const void* src, size_t bytes) { std::memcpy(dst, src, bytes); }

void copy_streaming(void* dst, const void* src, size_t bytes) { copy_bytes(dst, src, bytes); }

#endif

}  // namespace theseus
