// How a kernel combines and scales packs of elements. A generated kernel has one type and reduction, inlined. The
// interpreting kernel has all of them: what training mostly sends is inlined, and the rest is behind a call.
#pragma once

#include "kernels/packs.cuh"

namespace theseus::device {

// `held` has the left operands. `next` has as many packs, or one for all.
template <Type kType, Reduction kReduction, int kWords, int kPacks, int kNext>
THESEUS_INLINE void combine_inlined(Pack<kWords> (&held)[kPacks], const Pack<kWords> (&next)[kNext]) {
  THESEUS_UNROLL
  for (int i = 0; i < kPacks; ++i) combine<Numbers<kType, kReduction>>(held[i], next[i % kNext]);
}

template <Type kType>
THESEUS_INLINE LinePack combine_as(Reduction reduction, LinePack held, const LinePack& next) {
  switch (reduction) {
    case Reduction::Sum: combine<Numbers<kType, Reduction::Sum>>(held, next); break;
    case Reduction::Prod: combine<Numbers<kType, Reduction::Prod>>(held, next); break;
    case Reduction::Max: combine<Numbers<kType, Reduction::Max>>(held, next); break;
    case Reduction::Min: combine<Numbers<kType, Reduction::Min>>(held, next); break;
  }
  return held;
}

THESEUS_CALL inline LinePack combine_any(Type type, Reduction reduction, LinePack held, LinePack next) {
  switch (type) {
    case Type::Int8: return combine_as<Type::Int8>(reduction, held, next);
    case Type::Uint8: return combine_as<Type::Uint8>(reduction, held, next);
    case Type::Int32: return combine_as<Type::Int32>(reduction, held, next);
    case Type::Uint32: return combine_as<Type::Uint32>(reduction, held, next);
    case Type::Int64: return combine_as<Type::Int64>(reduction, held, next);
    case Type::Uint64: return combine_as<Type::Uint64>(reduction, held, next);
    case Type::Float16: return combine_as<Type::Float16>(reduction, held, next);
    case Type::Float32: return combine_as<Type::Float32>(reduction, held, next);
    case Type::Float64: return combine_as<Type::Float64>(reduction, held, next);
    case Type::Bfloat16: return combine_as<Type::Bfloat16>(reduction, held, next);
    case Type::Float8e4m3: return combine_as<Type::Float8e4m3>(reduction, held, next);
    case Type::Float8e5m2: return combine_as<Type::Float8e5m2>(reduction, held, next);
  }
  return held;
}

// Each kind of arithmetic applies the request's reduction, or with kMultiplies the product, to all packs of a thread.
// `Inlined` is the part of it that leaves registers for the widest loops.
template <Type kType, Reduction kReduction, bool kScaling>
struct FixedArithmetic {
  static constexpr bool kScales = kScaling;
  using Inlined = FixedArithmetic;

  THESEUS_INLINE static bool serves(const Request& request) {
    return (request.type == kType) & (request.reduction == kReduction) &
           (kScaling | (request.scaling == Scaling::None));
  }
  template <bool kMultiplies, int kWords, int kPacks, int kNext>
  THESEUS_INLINE static void apply(const Request&, Pack<kWords> (&held)[kPacks], const Pack<kWords> (&next)[kNext]) {
    combine_inlined<kType, kMultiplies ? Reduction::Prod : kReduction>(held, next);
  }
};

// Sums of the three types that training mostly sends.
struct UsualArithmetic {
  static constexpr bool kScales = true;

  THESEUS_INLINE static bool serves(const Request& request) {
    return request.reduction == Reduction::Sum &&
           (request.type == Type::Float32 || request.type == Type::Bfloat16 || request.type == Type::Float16);
  }
  template <bool kMultiplies, int kWords, int kPacks, int kNext>
  THESEUS_INLINE static void apply(const Request& request, Pack<kWords> (&held)[kPacks],
                                   const Pack<kWords> (&next)[kNext]) {
    constexpr Reduction kReduction = kMultiplies ? Reduction::Prod : Reduction::Sum;
    if (request.type == Type::Float32) return combine_inlined<Type::Float32, kReduction>(held, next);
    if (request.type == Type::Bfloat16) return combine_inlined<Type::Bfloat16, kReduction>(held, next);
    combine_inlined<Type::Float16, kReduction>(held, next);
  }
};

struct AnyArithmetic {
  static constexpr bool kScales = true;
  using Inlined = UsualArithmetic;

  THESEUS_INLINE static bool serves(const Request&) { return true; }
  template <bool kMultiplies, int kWords, int kPacks, int kNext>
  THESEUS_INLINE static void apply(const Request& request, Pack<kWords> (&held)[kPacks],
                                   const Pack<kWords> (&next)[kNext]) {
    if (Inlined::serves(request)) return Inlined::apply<kMultiplies>(request, held, next);
    const Reduction reduction = kMultiplies ? Reduction::Prod : request.reduction;
    const Type type = request.type;
    THESEUS_UNROLL
    for (int i = 0; i < kPacks; ++i) {
      U32(&left)[kWords] = held[i].word;
      const U32(&right)[kWords] = next[i % kNext].word;
      THESEUS_UNROLL
      for (int word = 0; word < kWords; word += 2) {
        const LinePack made =
            combine_any(type, reduction, {{left[word], left[word + 1]}}, {{right[word], right[word + 1]}});
        left[word] = made.word[0];
        left[word + 1] = made.word[1];
      }
    }
  }
};

// `held` has the left operands.
template <class Arithmetic, int kWords, int kPacks>
THESEUS_INLINE void reduce(const Request& request, Pack<kWords> (&held)[kPacks], const Pack<kWords> (&next)[kPacks]) {
  Arithmetic::template apply<false>(request, held, next);
}

// `factor`: as in Frame.
template <class Arithmetic, int kWords, int kPacks>
THESEUS_INLINE void scale(const Request& request, Pack<kWords> (&packs)[kPacks], U64 factor) {
  if constexpr (Arithmetic::kScales) {
    Pack<kWords> factors[1];
    THESEUS_UNROLL
    for (int i = 0; i < kWords; ++i) factors[0].word[i] = static_cast<U32>(factor >> (i % 2 * 32));
    Arithmetic::template apply<true>(request, packs, factors);
  }
}

}  // namespace theseus::device
