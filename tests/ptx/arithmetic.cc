// The instructions that compute a register from others.
#include <map>

#include "ptx/code.h"

namespace ptx {
namespace {

using Table = std::map<std::string_view, Instruction::Run>;
__extension__ using Wide = __int128;

// The operands of one lane, as they stand in the registers.
struct Sources {
  Type type;
  Word a, b, c, d;

  Word u(Word word) const { return type.zero_extended(word); }
  int64_t s(Word word) const { return type.sign_extended(word); }
  Wide number(Word word) const { return type.is_signed ? Wide{s(word)} : Wide{u(word)}; }
  bool less(Word x, Word y) const { return type.is_signed ? s(x) < s(y) : u(x) < u(y); }
  Word high_product() const {
    __extension__ using Unsigned = unsigned __int128;
    return static_cast<Word>(static_cast<Unsigned>(number(a)) * static_cast<Unsigned>(number(b)) >> type.bits);
  }
  Wide divisor() const {
    if (u(b) == 0) trap("a division by zero, whose result the ISA leaves open");
    return number(b);
  }
  Word pair() const { return b << 32 | static_cast<uint32_t>(a); }
};

template <class Compute>
Instruction::Run of_words(Compute /*compute*/) {
  return [](const Instruction& instruction, Lanes& lanes) {
    const Type type = instruction.type;
    const auto& operands = instruction.operands;
    Row& out = lanes[operands[0]];
    const Row &a = lanes[operands[1]], &b = lanes[operands[2]], &c = lanes[operands[3]], &d = lanes[operands[4]];
    lanes.each([&](int lane) { out[lane] = Compute()(Sources{type, a[lane], b[lane], c[lane], d[lane]}); });
  };
}

// Element by element, for pairs such as f16x2.
template <class Compute>
Instruction::Run of_floats(Compute /*compute*/) {
  return of_words([](Sources in) {
    Word out = 0;
    for (int shift = 0; shift < in.type.elements * in.type.bits; shift += in.type.bits) {
      const auto value = [&](Word word) { return in.type.value(word >> shift); };
      out |= in.type.code(Compute()(value(in.a), value(in.b))) << shift;
    }
    return out;
  });
}

Word fused_multiply_add(Sources in) {
  Word out = 0;
  for (int shift = 0; shift < in.type.elements * in.type.bits; shift += in.type.bits) {
    const double a = in.type.value(in.a >> shift), b = in.type.value(in.b >> shift), c = in.type.value(in.c >> shift);
    const auto single = [](double each) { return static_cast<float>(each); };
    out |= in.type.code(in.type.bits == 32 ? std::fma(single(a), single(b), single(c)) : std::fma(a, b, c)) << shift;
  }
  return out;
}

Word permute(Sources in) {
  Word out = 0;
  for (int index = 0; index < 4; ++index) {
    const Word selector = in.c >> 4 * index;
    const auto byte = static_cast<int8_t>(in.pair() >> (selector & 7) * 8);
    out |= Word{static_cast<uint8_t>((selector & 8) != 0 ? byte >> 7 : byte)} << index * 8;
  }
  return out;
}

Word extract(Sources in) {
  const Word length = in.c & 255;
  const Word field = static_cast<Word>(in.number(in.a) >> std::min<Word>(in.b & 255, 64)) & ones(length);
  const bool negative = in.type.is_signed && length > 0 && (field >> (std::min<Word>(length, 64) - 1)) != 0;
  return negative ? field | ~ones(length) : field;
}

Word insert(Sources in) {
  const Word at = in.c & 255, mask = ones(in.d & 255);
  return at >= 64 ? in.b : (in.b & ~(mask << at)) | (in.a & mask) << at;
}

Word reverse(Sources in) {
  Word out = 0;
  for (int bit = 0; bit < in.type.bits; ++bit) out = out << 1 | (in.a >> bit & 1);
  return out;
}

Word leading_zeros(Sources in) { return std::countl_zero(in.u(in.a)) - (64 - in.type.bits); }
Word shift_of(Sources in) { return std::min<uint32_t>(in.b, 64); }

const Table& of_integers() {
  static const Table kTable{
      {"add", of_words([](Sources in) { return in.a + in.b; })},
      {"sub", of_words([](Sources in) { return in.a - in.b; })},
      {"neg", of_words([](Sources in) { return -in.a; })},
      {"abs", of_words([](Sources in) { return in.s(in.a) < 0 ? -in.a : in.a; })},
      {"mul.lo", of_words([](Sources in) { return in.a * in.b; })},
      {"mul.hi", of_words([](Sources in) { return in.high_product(); })},
      {"mul.wide", of_words([](Sources in) { return in.type.extended(in.a) * in.type.extended(in.b); })},
      {"mad.lo", of_words([](Sources in) { return in.a * in.b + in.c; })},
      {"mad.hi", of_words([](Sources in) { return in.high_product() + in.c; })},
      {"mad.wide", of_words([](Sources in) { return in.type.extended(in.a) * in.type.extended(in.b) + in.c; })},
      {"div", of_words([](Sources in) -> Word { return in.number(in.a) / in.divisor(); })},
      {"rem", of_words([](Sources in) -> Word { return in.number(in.a) % in.divisor(); })},
      {"min", of_words([](Sources in) { return in.less(in.a, in.b) ? in.a : in.b; })},
      {"max", of_words([](Sources in) { return in.less(in.a, in.b) ? in.b : in.a; })},
      {"min.relu", of_words([](Sources in) { return std::max<int64_t>(std::min(in.s(in.a), in.s(in.b)), 0); })},
      {"and", of_words([](Sources in) { return in.a & in.b; })},
      {"or", of_words([](Sources in) { return in.a | in.b; })},
      {"xor", of_words([](Sources in) { return in.a ^ in.b; })},
      {"not", of_words([](Sources in) { return ~in.a; })},
      {"shl", of_words([](Sources in) { return shift_of(in) < 64 ? in.a << shift_of(in) : 0; })},
      {"shr", of_words([](Sources in) { return static_cast<Word>(in.number(in.a) >> shift_of(in)); })},
      {"shf.l.wrap", of_words([](Sources in) { return in.pair() << (in.c & 31) >> 32; })},
      {"shf.r.wrap", of_words([](Sources in) { return in.pair() >> (in.c & 31); })},
      {"bfe", of_words([](Sources in) { return extract(in); })},
      {"bfi", of_words([](Sources in) { return insert(in); })},
      {"brev", of_words([](Sources in) { return reverse(in); })},
      {"clz", of_words([](Sources in) { return leading_zeros(in); })},
      {"popc", of_words([](Sources in) { return std::popcount(in.u(in.a)); })},
      {"prmt", of_words([](Sources in) { return permute(in); })},
      {"setp.eq", of_words([](Sources in) { return in.u(in.a ^ in.b) == 0; })},
      {"setp.ne", of_words([](Sources in) { return in.u(in.a ^ in.b) != 0; })},
      {"setp.lt", of_words([](Sources in) { return in.less(in.a, in.b); })},
      {"setp.le", of_words([](Sources in) { return !in.less(in.b, in.a); })},
      {"setp.gt", of_words([](Sources in) { return in.less(in.b, in.a); })},
      {"setp.ge", of_words([](Sources in) { return !in.less(in.a, in.b); })},
  };
  return kTable;
}

const Table& of_floating_types() {
  static const Instruction::Run kAdd = of_floats([](double a, double b) { return a + b; });
  static const Instruction::Run kMultiply = of_floats([](double a, double b) { return a * b; });
  static const Table kTable{
      {"add", kAdd},
      {"add.rn", kAdd},
      {"mul", kMultiply},
      {"mul.rn", kMultiply},
      {"div.rn", of_floats([](double a, double b) { return a / b; })},
      {"min", of_floats([](double a, double b) { return smaller(a, b); })},
      {"max", of_floats([](double a, double b) { return larger(a, b); })},
      {"fma.rn", of_words([](Sources in) { return fused_multiply_add(in); })},
      {"setp.nan", of_words([](Sources in) { return std::isunordered(in.type.value(in.a), in.type.value(in.b)); })},
  };
  return kTable;
}

const Table& of_any_type() {
  static const Table kTable{
      {"mov", of_words([](Sources in) { return in.a; })},
      {"selp", of_words([](Sources in) { return (in.c & 1) != 0 ? in.a : in.b; })},
  };
  return kTable;
}

// Forms that do not end in their type, or have only one.
const Table& by_whole_opcode() {
  static const Table kTable{
      {"prmt.b32.f4e", of_words([](Sources in) { return in.pair() >> (in.c & 3) * 8; })},
      {"bfind.shiftamt.u32", of_words([](Sources in) {
         return static_cast<uint32_t>(in.a) == 0 ? -1 : std::countl_zero(static_cast<uint32_t>(in.a));
       })},
  };
  return kTable;
}

// mov between a register and a vector of its parts, of which the first has the low bits.
void unpack(const Instruction& instruction, Lanes& lanes) {
  const int parts = instruction.elements, bits = instruction.type.bits / parts;
  lanes.each([&](int lane) {
    const Word whole = lanes[instruction.operands[parts]][lane];
    for (int part = 0; part < parts; ++part) lanes[instruction.operands[part]][lane] = whole >> part * bits;
  });
}

void pack(const Instruction& instruction, Lanes& lanes) {
  const int parts = instruction.elements, bits = instruction.type.bits / parts;
  lanes.each([&](int lane) {
    Word whole = 0;
    for (int part = 0, shift = 0; part < parts && shift < 64; ++part, shift += bits) {
      whole |= (lanes[instruction.operands[part + 1]][lane] & ones(bits)) << shift;
    }
    lanes[instruction.operands[0]][lane] = whole;
  });
}

Word truncated(Type from, Type to, double number) {
  if (std::isnan(number)) return from.bits == 64 || to.bits == 64 ? Word{1} << (to.bits - 1) : 0;
  const Wide limit = Wide{1} << (to.bits - (to.is_signed ? 1 : 0));
  const auto whole = static_cast<Wide>(std::clamp(number, -0x1p65, 0x1p65));
  return static_cast<Word>(std::clamp<Wide>(whole, to.is_signed ? -limit : 0, limit - 1));
}

Word converted(Type from, Type to, Word word) {
  if (!from.is_float() && !to.is_float()) return to.extended(from.extended(word));
  if (!to.is_float()) return truncated(from, to, from.value(word));
  if (!from.is_float()) return to.code(static_cast<double>(Sources{from, 0, 0, 0, 0}.number(word)));
  const auto element = [&](Word bits) { return to.code(from.value(bits), /*saturates=*/to.bits == 8); };
  if (to.elements == 1 || to.bits > 16 || from.bits > 16) return element(word);
  return element(word) | element(word >> from.bits) << to.bits;
}

void convert(const Instruction& instruction, Lanes& lanes) {
  const Type from = instruction.type, to = instruction.result;
  Row& out = lanes[instruction.operands[0]];
  const Row& in = lanes[instruction.operands[1]];
  lanes.each([&](int lane) { out[lane] = converted(from, to, in[lane]); });
}

bool is_known_conversion(std::string_view form, Type from, Type to) {
  if (from.elements != to.elements) return false;
  if (!to.is_float()) return form == (from.is_float() ? "cvt.rzi" : "cvt");
  if (!from.is_float()) return form == "cvt.rn" && from.bits < 64;  // which a double holds exactly
  if (to.bits == 8) return form == "cvt.rn.satfinite";
  return form == "cvt.rn" || (form == "cvt" && to.bits > from.bits);
}

bool select_from(const Table& table, std::string_view form, Instruction& instruction) {
  const auto found = table.find(form);
  if (found != table.end()) instruction.run = found->second;
  return found != table.end();
}

}  // namespace

bool select_arithmetic(Instruction& instruction) {
  std::string_view form = instruction.opcode;
  if (select_from(by_whole_opcode(), form, instruction)) return true;
  if (!take_type(form, instruction.type)) return false;
  if (form == "mov" && instruction.elements > 1) {
    instruction.run = instruction.vector_first ? unpack : pack;
    return instruction.count == instruction.elements + 1;
  }
  if (form.starts_with("cvt.")) {
    instruction.run = convert;
    return take_type(form, instruction.result) && is_known_conversion(form, instruction.type, instruction.result);
  }
  return select_from(of_any_type(), form, instruction) ||
         select_from(instruction.type.is_float() ? of_floating_types() : of_integers(), form, instruction);
}

}  // namespace ptx
