#include "process_group/tensors.h"

#include <array>
#include <cstring>

namespace theseus::pg {
namespace {

struct NamedElement {
  std::string_view name;
  Element element;
};

constexpr std::array<NamedElement, 16> kElements = {{
    {"float32", {Element::Kind::Real, DataType::Float32, 1, true}},
    {"bfloat16", {Element::Kind::Real, DataType::Bfloat16, 1, true}},
    {"float16", {Element::Kind::Real, DataType::Float16, 1, true}},
    {"float64", {Element::Kind::Real, DataType::Float64, 1, true}},
    {"int64", {Element::Kind::Integer, DataType::Int64, 1, true}},
    {"int32", {Element::Kind::Integer, DataType::Int32, 1, true}},
    {"uint8", {Element::Kind::Integer, DataType::Uint8, 1, true}},
    {"int8", {Element::Kind::Integer, DataType::Int8, 1, true}},
    {"uint32", {Element::Kind::Integer, DataType::Uint32, 1, true}},
    {"uint64", {Element::Kind::Integer, DataType::Uint64, 1, true}},
    {"bool", {Element::Kind::Bool, DataType::Uint8, 1, true}},
    {"float8_e4m3fn", {Element::Kind::Real, DataType::Float8e4m3, 1, true}},
    {"float8_e5m2", {Element::Kind::Real, DataType::Float8e5m2, 1, true}},
    {"complex32", {Element::Kind::Complex, DataType::Float16, 2, true}},
    {"complex64", {Element::Kind::Complex, DataType::Float32, 2, true}},
    {"complex128", {Element::Kind::Complex, DataType::Float64, 2, true}},
}};

// Little-endian, as everything here: the sign is in the last byte.
void flip_sign(std::byte* real, size_t bytes) { real[bytes - 1] ^= std::byte{0x80}; }

void negate_integer(std::byte* integer, size_t bytes) {
  uint64_t value = 0;
  std::memcpy(&value, integer, bytes);
  value = 0 - value;
  std::memcpy(integer, &value, bytes);
}

}  // namespace

Element element_of(const Tensor& tensor) {
  for (const NamedElement& known : kElements) {
    if (known.name == tensor.type) return known.element;
  }
  const bool integer = tensor.type.starts_with("int") || tensor.type.starts_with("uint");
  return {integer ? Element::Kind::Integer : Element::Kind::Real, DataType::Uint8, tensor.element_bytes, false};
}

size_t count_of(const Tensor& tensor) {
  size_t count = 1;
  for (const int64_t size : tensor.sizes) count *= static_cast<size_t>(size);
  return count;
}

bool is_plain(const Tensor& tensor) {
  if (count_of(tensor) == 0) return true;
  if (tensor.conjugate || tensor.negative) return false;
  int64_t expected = 1;
  for (size_t dimension = tensor.sizes.size(); dimension-- > 0;) {
    if (tensor.sizes[dimension] != 1 && tensor.strides[dimension] != expected) return false;
    expected *= tensor.sizes[dimension];
  }
  return true;
}

bool is_expanded(const Tensor& tensor) {
  for (size_t dimension = 0; dimension < tensor.sizes.size(); ++dimension) {
    if (tensor.strides[dimension] == 0 && tensor.sizes[dimension] > 1) return count_of(tensor) > 0;
  }
  return false;
}

Extent extent_of(const Tensor& tensor) {
  if (count_of(tensor) == 0) return {};
  const auto first = reinterpret_cast<uintptr_t>(tensor.data);
  Extent extent{first, first + tensor.element_bytes};
  for (size_t dimension = 0; dimension < tensor.sizes.size(); ++dimension) {
    const int64_t reach = (tensor.sizes[dimension] - 1) * tensor.strides[dimension];
    (reach < 0 ? extent.begin : extent.end) += static_cast<uintptr_t>(reach) * tensor.element_bytes;
  }
  return extent;
}

Layout::Layout(const Tensor& tensor)
    : data_(static_cast<std::byte*>(tensor.data)),
      element_bytes_(tensor.element_bytes),
      run_bytes_(count_of(tensor) == 0 ? 0 : tensor.element_bytes),
      element_(element_of(tensor)),
      conjugate_(tensor.conjugate),
      negative_(tensor.negative) {
  for (size_t dimension = tensor.sizes.size(); dimension-- > 0;) {
    const auto size = static_cast<size_t>(tensor.sizes[dimension]);
    const ptrdiff_t stride = tensor.strides[dimension] * static_cast<ptrdiff_t>(element_bytes_);
    if (size == 1) continue;
    if (outer_.empty() && stride == static_cast<ptrdiff_t>(run_bytes_)) {
      run_bytes_ *= size;
    } else {
      outer_.push_back({size, stride});
    }
  }
}

// Calls visit(run, offset) for each contiguous run, with its offset in the contiguous form of the whole.
template <class Visit>
void Layout::for_each_run(Visit&& visit) const {
  if (run_bytes_ == 0) return;
  std::vector<size_t> index(outer_.size());
  std::byte* run = data_;
  for (size_t offset = 0;; offset += run_bytes_) {
    visit(run, offset);
    size_t dimension = 0;
    for (; dimension < outer_.size() && ++index[dimension] == outer_[dimension].size; ++dimension) {
      run -= static_cast<ptrdiff_t>(outer_[dimension].size - 1) * outer_[dimension].stride;
      index[dimension] = 0;
    }
    if (dimension == outer_.size()) return;
    run += outer_[dimension].stride;
  }
}

// Conjugation and negation are their own inverses, so this serves both directions.
void Layout::apply_lazy_view(std::byte* elements, size_t bytes) const {
  if (!conjugate_ && !negative_) return;
  const size_t half = element_bytes_ / 2;
  for (std::byte* at = elements; at != elements + bytes; at += element_bytes_) {
    if (element_.kind == Element::Kind::Complex) {
      if (negative_) flip_sign(at, half);
      if (negative_ != conjugate_) flip_sign(at + half, half);
    } else if (negative_) {
      element_.kind == Element::Kind::Real ? flip_sign(at, element_bytes_) : negate_integer(at, element_bytes_);
    }
  }
}

void Layout::read_into(void* contiguous) const {
  for_each_run([&](const std::byte* run, size_t offset) {
    std::byte* target = static_cast<std::byte*>(contiguous) + offset;
    std::memcpy(target, run, run_bytes_);
    apply_lazy_view(target, run_bytes_);
  });
}

void Layout::write_from(const void* contiguous) const {
  for_each_run([&](std::byte* run, size_t offset) {
    std::memmove(run, static_cast<const std::byte*>(contiguous) + offset, run_bytes_);
    apply_lazy_view(run, run_bytes_);
  });
}

}  // namespace theseus::pg
