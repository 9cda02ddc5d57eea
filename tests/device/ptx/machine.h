// What translated PTX needs besides C++: registers, state spaces and floating point, as the PTX ISA describes them.
// Shares no arithmetic with the library, whose judge it is.
#pragma once

#include <cstdio>

#include "drivers/cuda/emu_device.h"

namespace ptx {

// A register of any width: an instruction reads as many of its low bits as its type has.
using Word = uint64_t;
inline constexpr Word kUnwritten = 0xcdcdcdcdcdcdcdcd;

[[noreturn]] inline void trap(const char* why, Word address) {
  std::fprintf(stderr, "PTX: %s: %#lx\n", why, address);
  __builtin_abort();
}

// ---- Memory. Addresses of the shared space count from its start; all others are the process's own. ----

inline thread_local Word shared_start, shared_bytes;

inline Word generic(Word address, Word bytes) {
  if (address % bytes != 0) trap("misaligned address", address);
  return address;
}
inline Word global(Word address, Word bytes) {
  if (address - shared_start < shared_bytes) trap("shared memory taken for global", address);
  return generic(address, bytes);
}
inline Word shared(uint32_t address, Word bytes) {
  if (address + bytes > shared_bytes) trap("beyond shared memory", address);
  return shared_start + generic(address, bytes);
}

// ---- Bits ----

inline uint32_t permute(uint32_t low, uint32_t high, uint32_t selectors) {
  uint32_t result = 0;
  for (int i = 0; i < 4; ++i, selectors >>= 4) {
    const auto byte = static_cast<int8_t>((Word{high} << 32 | low) >> (selectors & 7) * 8);
    result |= uint32_t{static_cast<uint8_t>(selectors & 8 ? byte >> 7 : byte)} << i * 8;
  }
  return result;
}
inline Word ones(Word length) { return length >= 64 ? ~Word{0} : (Word{1} << length) - 1; }
template <class Integer>
Word extract(Integer from, Word at, Word length) {
  const Word field = static_cast<Word>(from >> at) & ones(length);
  return Integer(-1) < 0 && length > 0 && field >> (length - 1) ? field | ~ones(length) : field;
}
inline Word insert(Word field, Word into, Word at, Word length) {
  return (into & ~(ones(length) << at)) | (field & ones(length)) << at;
}

// ---- Floating point: computed in double, so wide that a sum or product of the others may be rounded again. ----

template <int kExponentBits, int kMantissaBits>
struct Format {
  static constexpr Word kOne = Word{1} << kMantissaBits, kSign = kOne << kExponentBits, kInfinity = kSign - kOne;
  static constexpr int kLeast = 2 - (1 << (kExponentBits - 1));  // exponent of the smallest normal number

  static double value(Word code) {
    const Word magnitude = code % kSign;
    if (magnitude > kInfinity) return __builtin_nan("");
    const Word above = magnitude < kOne ? 0 : magnitude / kOne - 1;
    const double finite = __builtin_ldexp(double(magnitude - above * kOne), kLeast + int(above) - kMantissaBits);
    return (code & kSign ? -1 : 1) * (magnitude == kInfinity ? __builtin_inf() : finite);
  }
  // To nearest, ties to even. A GPU's NaN has all bits but the sign.
  static Word code(double value) {
    if (value != value) return kSign - 1;
    const Word sign = __builtin_signbit(value) ? kSign : 0;
    const int own = __builtin_ilogb(value), exponent = own < kLeast ? kLeast : own;
    if (exponent > 1 - kLeast) return sign | kInfinity;
    const double steps = __builtin_rint(__builtin_ldexp(__builtin_fabs(value), kMantissaBits - exponent));
    return sign | (Word(exponent - kLeast) * kOne + Word(steps));
  }
};
using f16 = Format<5, 10>;
using bf16 = Format<8, 7>;
using f32 = Format<8, 23>;
struct f64 {
  static double value(Word code) { return __builtin_bit_cast(double, code); }
  static Word code(double value) { return __builtin_bit_cast(Word, value); }
};

// A number beats NaN, and -0 is less than +0.
inline double larger(double a, double b) { return a != a || b > a || (b == a && __builtin_signbit(a)) ? b : a; }
inline double smaller(double a, double b) { return -larger(-a, -b); }

}  // namespace ptx
