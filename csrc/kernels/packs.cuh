// Elements in registers: words of memory, combined cell by cell. A cell is as many elements as make up 4 bytes, or one
// of 8. Little-endian: the first element is in the low bits.
#pragma once

#include "kernels/accesses.cuh"
#include "kernels/numbers.cuh"
#include "kernels/pairs.cuh"

namespace theseus::device {

template <int kElementBytes>
struct CellOf {
  using Cell = U32;
};
template <>
struct CellOf<8> {
  using Cell = U64;
};

template <class Numbers>
struct Cells {
  using Code = typename Numbers::Code;
  using Cell = typename CellOf<sizeof(Code)>::Cell;
  using Pair = Pairs<Numbers::kType>;
  static constexpr int kWords = sizeof(Cell) / 4;
  static constexpr int kEach = sizeof(Cell) / sizeof(Code);

  template <int kPackWords>
  THESEUS_INLINE static Cell get(const Pack<kPackWords>& pack, int index) {
    if constexpr (kWords == 2) {
      return static_cast<U64>(pack.word[2 * index + 1]) << 32 | pack.word[2 * index];
    } else {
      return pack.word[index];
    }
  }
  template <int kPackWords>
  THESEUS_INLINE static void put(Pack<kPackWords>& pack, int index, Cell cell) {
    pack.word[kWords * index] = static_cast<U32>(cell);
    if constexpr (kWords == 2) pack.word[2 * index + 1] = static_cast<U32>(cell >> 32);
  }

  THESEUS_INLINE static Cell combine(Cell left, Cell right) {
    if constexpr (Pair::kExist) {
      return Pair::template combine<Numbers::kReduction>(left, right);
    } else if constexpr (Numbers::kConverts) {
      return call_each(left, right);
    } else if constexpr (sizeof(Code) == 1 && Numbers::kReduction == Reduction::Max) {
      return right ^ ((left ^ right) & bytes_at_least(left, right));
    } else if constexpr (sizeof(Code) == 1 && Numbers::kReduction == Reduction::Min) {
      return left ^ ((left ^ right) & bytes_at_least(left, right));
    } else {
      return each(left, right);
    }
  }

 private:
  // All bits of each 8-bit integer in which left >= right. Unpacked, the bytes of a wide fold would spill registers.
  THESEUS_INLINE static U32 bytes_at_least(U32 left, U32 right) {
    constexpr U32 kTop = 0x80808080;
    const U32 by_low_bits = (left | kTop) - (right & ~kTop);  // no byte borrows from the next
    const U32 by_top_bit = Numbers::kType == Type::Int8 ? right : left;
    const U32 differ = left ^ right;
    return ((((differ & by_top_bit) | (~differ & by_low_bits)) & kTop) >> 7) * 0xff;
  }
  THESEUS_INLINE static Cell each(Cell left, Cell right) {
    Cell result = 0;
    THESEUS_UNROLL
    for (int i = 0; i < kEach; ++i) {
      const int shift = static_cast<int>(i * 8 * sizeof(Code));
      result |= static_cast<Cell>(Numbers::combine(static_cast<Code>(left >> shift), static_cast<Code>(right >> shift)))
                << shift;
    }
    return result;
  }
  // Where an element takes tens of instructions, the text of a cell's stands once in a kernel: a call is little beside
  // it, and compilers take seconds over a hundred copies.
  THESEUS_CALL static Cell call_each(Cell left, Cell right) { return each(left, right); }
};

// `held` has the left operands.
template <class Numbers, int kWords>
THESEUS_INLINE void combine(Pack<kWords>& held, const Pack<kWords>& next) {
  using Of = Cells<Numbers>;
  THESEUS_UNROLL
  for (int i = 0; i < kWords / Of::kWords; ++i) Of::put(held, i, Of::combine(Of::get(held, i), Of::get(next, i)));
}

}  // namespace theseus::device
