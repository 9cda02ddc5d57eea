// Two 16-bit floats reduced by one instruction, as GPUs can from sm_80 on: the types that training mostly sends.
//
// The bits are those of numbers.cuh, which rounds to float first: float has more than twice the digits, so that
// rounding a sum or a product twice is rounding it once. A sum is x * 1 + y, and a product x * y + -0, since fma is all
// that sm_80 has for bfloat16. Max and Min of the hardware treat NaN and -0 as we do.
#pragma once

#include "kernels/block.cuh"

namespace theseus::device {

template <Type kType>
struct Pairs {
  static constexpr bool kExist = false;
};

#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 800
// The hardware's NaN is 0x7fff: as a signed integer the one result above ours.
#define THESEUS_PAIR(instruction, nan)                                                     \
  asm("{ .reg .b16 low, high; .reg .b32 other; " instruction                               \
      "; mov.b32 {low, high}, %0; "                                                        \
      "min.s16 low, low, " nan "; min.s16 high, high, " nan "; mov.b32 %0, {low, high}; }" \
      : "=r"(pair)                                                                         \
      : "r"(left), "r"(right))
#define THESEUS_PAIRS(type, kind, ones, nan)                                                    \
  template <>                                                                                   \
  struct Pairs<type> {                                                                          \
    static constexpr bool kExist = true;                                                        \
    template <Reduction kReduction>                                                             \
    THESEUS_INLINE static U32 combine(U32 left, U32 right) {                                    \
      U32 pair;                                                                                 \
      if constexpr (kReduction == Reduction::Sum)                                               \
        THESEUS_PAIR("mov.b32 other, " ones "; fma.rn." kind " %0, %1, other, %2", nan);        \
      if constexpr (kReduction == Reduction::Prod)                                              \
        THESEUS_PAIR("mov.b32 other, 0x80008000; fma.rn." kind " %0, %1, %2, other", nan);      \
      if constexpr (kReduction == Reduction::Max) THESEUS_PAIR("max." kind " %0, %1, %2", nan); \
      if constexpr (kReduction == Reduction::Min) THESEUS_PAIR("min." kind " %0, %1, %2", nan); \
      return pair;                                                                              \
    }                                                                                           \
  }
THESEUS_PAIRS(Type::Float16, "f16x2", "0x3c003c00", "0x7e00");
THESEUS_PAIRS(Type::Bfloat16, "bf16x2", "0x3f803f80", "0x7fc0");
#undef THESEUS_PAIR
#undef THESEUS_PAIRS
#endif

}  // namespace theseus::device
