// The types of PTX, as its ISA describes them. Shares no arithmetic with the library, whose judge it is.
#pragma once

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstdint>

namespace ptx {

// A register of any width: an instruction reads as many of its low bits as its type has.
using Word = uint64_t;

inline Word ones(Word length) { return length >= 64 ? ~Word{0} : (Word{1} << length) - 1; }

struct Type {
  uint8_t bits = 64;  // of one element
  bool is_signed = false;
  uint8_t exponent_bits = 0;  // 0: an integer
  uint8_t elements = 1;       // 2 for f16x2 and the like

  bool is_float() const { return exponent_bits != 0; }
  Word zero_extended(Word word) const { return word << (64 - bits) >> (64 - bits); }
  int64_t sign_extended(Word word) const { return static_cast<int64_t>(word << (64 - bits)) >> (64 - bits); }
  Word extended(Word word) const { return is_signed ? sign_extended(word) : zero_extended(word); }

  // Floats are computed in double. It is wide enough that rounding twice gives the same sum or product.
  double value(Word code) const {
    if (bits == 64) return std::bit_cast<double>(code);
    if (bits == 32) return std::bit_cast<float>(static_cast<uint32_t>(code));
    const Word magnitude = code & (sign() - 1);
    if (magnitude > largest() + (has_infinity() ? 1 : 0)) return NAN;
    const Word above = magnitude < one() ? 0 : magnitude / one() - 1;
    const double finite = std::ldexp(magnitude - above * one(), least() + static_cast<int>(above) - mantissa_bits());
    return ((code & sign()) != 0 ? -1 : 1) * (magnitude > largest() ? INFINITY : finite);
  }

  // To nearest, ties to even. A GPU's NaN has all bits but the sign. `saturates`: too large becomes the largest.
  Word code(double number, bool saturates = false) const {
    if (bits == 64) return std::bit_cast<Word>(number);
    if (std::isnan(number)) return sign() - 1;
    if (bits == 32) return std::bit_cast<uint32_t>(static_cast<float>(number));
    const double size = std::min(std::fabs(number), 0x1p200);
    const int exponent = std::max(std::ilogb(size), least());
    const auto steps = static_cast<Word>(std::rint(std::ldexp(size, mantissa_bits() - exponent)));
    const Word magnitude = static_cast<Word>(exponent - least()) * one() + steps;
    return (std::signbit(number) ? sign() : 0) | std::min(magnitude, largest() + (saturates ? 0 : 1));
  }

 private:
  int mantissa_bits() const { return bits - 1 - exponent_bits; }
  Word one() const { return Word{1} << mantissa_bits(); }
  Word sign() const { return Word{1} << (bits - 1); }
  int least() const { return 2 - (1 << (exponent_bits - 1)); }  // exponent of the smallest normal number
  bool has_infinity() const { return exponent_bits != 4; }      // e4m3 has none, and only one NaN
  Word largest() const { return sign() - (has_infinity() ? one() : 1) - 1; }
};

// A number beats NaN, and -0 is less than +0.
inline double larger(double a, double b) { return std::isnan(a) || b > a || (b == a && std::signbit(a)) ? b : a; }
inline double smaller(double a, double b) { return -larger(-a, -b); }

}  // namespace ptx
