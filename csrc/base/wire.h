// Encodes and decodes control messages and files. All formats are little-endian, and so are all supported hosts.
#pragma once

#include <bit>
#include <cstdint>
#include <cstring>
#include <string>
#include <string_view>
#include <type_traits>

namespace theseus {

static_assert(std::endian::native == std::endian::little);

class WireWriter {
 public:
  template <class T>
  WireWriter& number(T value) {
    static_assert(std::is_arithmetic_v<T>);
    return raw({reinterpret_cast<const char*>(&value), sizeof value});
  }
  WireWriter& raw(std::string_view bytes) {
    bytes_.append(bytes);
    return *this;
  }
  // With a 32-bit length in front.
  WireWriter& text(std::string_view value) { return number(static_cast<uint32_t>(value.size())).raw(value); }
  size_t size() const { return bytes_.size(); }
  std::string take() { return std::move(bytes_); }

 private:
  std::string bytes_;
};

// Safe on any input: after a read past the end, every read gives zero or nothing, and ok() is false.
class WireReader {
 public:
  explicit WireReader(std::string_view bytes) : rest_(bytes) {}

  template <class T>
  T number() {
    static_assert(std::is_arithmetic_v<T>);
    T value{};
    take(sizeof value).copy(reinterpret_cast<char*>(&value), sizeof value);
    return value;
  }
  // One byte, 0 or 1; any other value fails.
  bool flag() {
    const auto value = number<uint8_t>();
    if (value > 1) fail();
    return value == 1;
  }
  std::string raw(size_t size) { return std::string(take(size)); }
  std::string text() { return raw(number<uint32_t>()); }
  // `count` if that many elements of at least `bytes_each` can follow; else fails and gives 0. So no allocation is
  // larger than the input warrants.
  size_t limited(size_t count, size_t bytes_each) {
    if (count > left() / bytes_each) fail();
    return ok_ ? count : 0;
  }
  void fail() {
    ok_ = false;
    rest_ = {};
  }
  bool ok() const { return ok_; }
  size_t left() const { return rest_.size(); }
  bool at_end() const { return ok_ && rest_.empty(); }

 private:
  std::string_view take(size_t size) {
    if (size > left()) fail();
    const std::string_view bytes = rest_.substr(0, size);
    rest_.remove_prefix(bytes.size());
    return bytes;
  }

  std::string_view rest_;
  bool ok_ = true;
};

}  // namespace theseus
