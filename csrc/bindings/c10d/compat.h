// What differs between the releases of torch's C++ interface. The compiler asks the headers; no version is compared.
#pragma once

#include <array>
#include <chrono>
#include <string>
#include <string_view>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <utility>
#include <vector>

namespace theseus::c10d_adapter {

// torch's Python name of a type. Only some releases export a function for it; the names in C++ differ for these.
inline std::string_view name_of(at::ScalarType type) {
  static const auto names = [] {
    constexpr std::array<std::pair<std::string_view, std::string_view>, 11> kRenamed = {{
        {"Byte", "uint8"},
        {"Char", "int8"},
        {"Short", "int16"},
        {"Int", "int32"},
        {"Long", "int64"},
        {"Half", "float16"},
        {"Float", "float32"},
        {"Double", "float64"},
        {"ComplexHalf", "complex32"},
        {"ComplexFloat", "complex64"},
        {"ComplexDouble", "complex128"},
    }};
    std::array<std::string, static_cast<size_t>(at::ScalarType::Undefined)> all;
    for (size_t i = 0; i < all.size(); ++i) {
      const std::string_view name = c10::toString(static_cast<at::ScalarType>(i));
      for (const char letter : name) all[i] += letter >= 'A' && letter <= 'Z' ? letter - 'A' + 'a' : letter;
      for (const auto& [in_cpp, in_python] : kRenamed) {
        if (name == in_cpp) all[i] = in_python;
      }
    }
    return all;
  }();
  return names.at(static_cast<size_t>(type));
}

// Whether the caller will wait at once. Where the options do not say, it may not.
template <class CallOptions>
bool is_blocking(const CallOptions& options) {
  if constexpr (requires { options.asyncOp; }) return !options.asyncOp;
  return false;
}

template <class AnyBackend>
const std::string& group_name_of(const AnyBackend& backend) {
  if constexpr (requires { backend.getGroupUid(); }) {
    return backend.getGroupUid();
  } else {
    return backend.getGroupName();
  }
}

// A group's name and members are among its options only in releases that can split any backend.
template <class Options>
void describe_group(Options& options, const std::string& name, const std::vector<uint64_t>& global_ranks) {
  if constexpr (requires { options.group_name; }) options.group_name = name;
  if constexpr (requires { options.global_ranks_in_group; }) options.global_ranks_in_group = global_ranks;
}

template <class Options>
std::string group_name_in(const Options& options) {
  if constexpr (requires { options.group_name; }) return options.group_name;
  return {};
}

}  // namespace theseus::c10d_adapter
