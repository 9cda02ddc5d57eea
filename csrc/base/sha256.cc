#include "base/sha256.h"

#include <array>
#include <atomic>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <tuple>

#if defined(__x86_64__)
#include <cpuid.h>
#include <immintrin.h>
#endif

namespace theseus {
namespace {

constexpr size_t kBlockBytes = 64;
using State = std::array<uint32_t, 8>;

constexpr State kInitialState = {0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a,
                                 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19};
constexpr std::array<uint32_t, 64> kRoundConstants = {
    0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1, 0x923f82a4, 0xab1c5ed5,
    0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3, 0x72be5d74, 0x80deb1fe, 0x9bdc06a7, 0xc19bf174,
    0xe49b69c1, 0xefbe4786, 0x0fc19dc6, 0x240ca1cc, 0x2de92c6f, 0x4a7484aa, 0x5cb0a9dc, 0x76f988da,
    0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7, 0xc6e00bf3, 0xd5a79147, 0x06ca6351, 0x14292967,
    0x27b70a85, 0x2e1b2138, 0x4d2c6dfc, 0x53380d13, 0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85,
    0xa2bfe8a1, 0xa81a664b, 0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070,
    0x19a4c116, 0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a, 0x5b9cca4f, 0x682e6ff3,
    0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208, 0x90befffa, 0xa4506ceb, 0xbef9a3f7, 0xc67178f2};

uint32_t big_endian_word(std::string_view bytes) {
  const auto byte = [bytes](size_t at) -> uint32_t { return static_cast<unsigned char>(bytes[at]); };
  return byte(0) << 24U | byte(1) << 16U | byte(2) << 8U | byte(3);
}

// Unrolled, the rounds keep their state in registers and move none of it.
void compress_portably(State& state, std::string_view block) {
  std::array<uint32_t, 64> words{};
  for (size_t i = 0; i < 16; ++i) words[i] = big_endian_word({block.data() + (4 * i), 4});
  for (size_t i = 16; i < words.size(); ++i) {
    const uint32_t far = words[i - 15];
    const uint32_t near = words[i - 2];
    words[i] = words[i - 16] + (std::rotr(far, 7) ^ std::rotr(far, 18) ^ far >> 3U) + words[i - 7] +
               (std::rotr(near, 17) ^ std::rotr(near, 19) ^ near >> 10U);
  }
  auto [a, b, c, d, e, f, g, h] = state;
#pragma GCC unroll 64
  for (size_t i = 0; i < 64; ++i) {
    const uint32_t first = h + (std::rotr(e, 6) ^ std::rotr(e, 11) ^ std::rotr(e, 25)) + ((e & f) ^ (~e & g)) +
                           kRoundConstants[i] + words[i];
    const uint32_t second = (std::rotr(a, 2) ^ std::rotr(a, 13) ^ std::rotr(a, 22)) + ((a & b) ^ (a & c) ^ (b & c));
    std::tie(a, b, c, d, e, f, g, h) = std::tuple(first + second, a, b, c, d + first, e, f, g);
  }
  const State work{a, b, c, d, e, f, g, h};
  for (size_t i = 0; i < state.size(); ++i) state[i] += work[i];
}

using Compress = void (*)(State& state, std::string_view block);

#if defined(__x86_64__)

__m128i four_words_at(const void* address) { return _mm_loadu_si128(static_cast<const __m128i*>(address)); }

// The instructions hold the state in two halves, and run two rounds each.
__attribute__((target("sha,sse4.1"))) void compress_by_instructions(State& state, std::string_view block) {
  const auto [a, b, c, d, e, f, g, h] = state;
  State halves{f, e, b, a, h, g, d, c};
  const __m128i first_abef = four_words_at(halves.data());
  const __m128i first_cdgh = four_words_at(&halves[4]);
  const __m128i big_endian = _mm_set_epi8(12, 13, 14, 15, 8, 9, 10, 11, 4, 5, 6, 7, 0, 1, 2, 3);
  __m128i abef = first_abef;
  __m128i cdgh = first_cdgh;
  __m128i words[16];
#pragma GCC unroll 16
  for (size_t i = 0; i < 16; ++i) {
    if (i < 4) {
      words[i] = _mm_shuffle_epi8(four_words_at(&block[16 * i]), big_endian);
    } else {
      const __m128i far = _mm_sha256msg1_epu32(words[i - 4], words[i - 3]);
      words[i] = _mm_sha256msg2_epu32(_mm_add_epi32(far, _mm_alignr_epi8(words[i - 1], words[i - 2], 4)), words[i - 1]);
    }
    const __m128i input = _mm_add_epi32(words[i], four_words_at(&kRoundConstants[4 * i]));
    cdgh = _mm_sha256rnds2_epu32(cdgh, abef, input);
    abef = _mm_sha256rnds2_epu32(abef, cdgh, _mm_unpackhi_epi64(input, input));
  }
  _mm_storeu_si128(reinterpret_cast<__m128i*>(halves.data()), _mm_add_epi32(abef, first_abef));
  _mm_storeu_si128(reinterpret_cast<__m128i*>(&halves[4]), _mm_add_epi32(cdgh, first_cdgh));
  state = {halves[3], halves[2], halves[7], halves[6], halves[1], halves[0], halves[5], halves[4]};
}

// Not every supported compiler knows this feature in __builtin_cpu_supports.
Compress fastest_compress() {
  unsigned features = 0;
  unsigned unused = 0;
  const bool has_sha = __get_cpuid_count(7, 0, &unused, &features, &unused, &unused) != 0 && (features & bit_SHA) != 0;
  return has_sha ? compress_by_instructions : compress_portably;
}

#else

Compress fastest_compress() { return compress_portably; }

#endif

void append_big_endian(std::string& out, uint64_t value, unsigned bytes) {
  for (unsigned i = bytes; i > 0; --i) out.push_back(static_cast<char>(value >> (8 * (i - 1))));
}

std::string padded_key(std::string_view key, unsigned char pad) {
  std::string block = key.size() > kBlockBytes ? sha256(key) : std::string(key);
  block.resize(kBlockBytes);
  for (char& byte : block) byte = static_cast<char>(static_cast<unsigned char>(byte) ^ pad);
  return block;
}

std::string digest_by(Compress compress, std::string_view message) {
  State state = kInitialState;
  const size_t whole = message.size() - message.size() % kBlockBytes;
  for (size_t at = 0; at < whole; at += kBlockBytes) compress(state, message.substr(at));
  std::string tail(message.substr(whole));
  tail.push_back('\x80');
  tail.resize((tail.size() + 8 <= kBlockBytes ? kBlockBytes : 2 * kBlockBytes) - 8);
  append_big_endian(tail, uint64_t{message.size()} * 8, 8);
  for (size_t at = 0; at < tail.size(); at += kBlockBytes) compress(state, std::string_view(tail).substr(at));
  std::string digest;
  for (const uint32_t word : state) append_big_endian(digest, word, 4);
  return digest;
}

}  // namespace

// Every rank hashes the table of all ranks when it joins, so the speed matters.
std::string sha256(std::string_view message) {
  static constinit std::atomic<Compress> compress{nullptr};  // has no guard that a forked child could inherit locked
  if (compress == nullptr) compress = fastest_compress();
  return digest_by(compress, message);
}

std::string portable_sha256(std::string_view message) { return digest_by(compress_portably, message); }

std::string hmac_sha256(std::string_view key, std::string_view message) {
  return sha256(padded_key(key, 0x5c) + sha256(padded_key(key, 0x36).append(message)));
}

bool digests_equal(std::string_view left, std::string_view right) {
  if (left.size() != right.size()) return false;
  volatile unsigned difference = 0;  // volatile: the compiler must not leave the loop early
  for (size_t i = 0; i < left.size(); ++i) difference = difference | static_cast<unsigned>(left[i] != right[i]);
  return difference == 0;
}

}  // namespace theseus
