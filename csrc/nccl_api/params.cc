// NCCL's parameter functions over the settings in base/env.def, and over the real NCCL's parameters.
//
// The real NCCL answers first. Our values are stored as text, and converted to the requested type if they fit.
// Aliases are not keys.
#include <algorithm>
#include <charconv>
#include <cstring>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "base/env.h"
#include "base/log.h"
#include "engines/device_driver.h"
#include "nccl_api/api.h"
#include "nccl_api/errors.h"
#include "nccl_api/fallback/real_nccl.h"

namespace theseus::nccl_api {
namespace {

// Null unless the real NCCL may run this process's calls, and has these functions.
const RealNccl* nccl_with_parameters() {
  return follows_buffers() && real_nccl().ok() && real_nccl()->ncclParamBind != nullptr ? &*real_nccl() : nullptr;
}

std::optional<std::string> own_value(const std::string& name) {
  for (const SettingDescription& setting : describe_settings()) {
    if (setting.name == name) return setting.value;
  }
  return std::nullopt;
}

// A handle is the address of one of these.
struct Parameter {
  std::string name;
  ncclParamHandle_t real;  // null if the real NCCL has none of that name
};

struct BoundParameters {
  std::mutex mutex;
  std::map<std::string, Parameter> by_name;
};

BoundParameters& bound_parameters() {
  static auto* const all = new BoundParameters;  // never destroyed: threads may still call while the process ends
  return *all;
}

// Null for anything that ncclParamBind did not return.
const Parameter* parameter_of(const void* handle) {
  const std::lock_guard lock(bound_parameters().mutex);
  for (const auto& [name, parameter] : bound_parameters().by_name) {
    if (&parameter == handle) return &parameter;
  }
  return nullptr;
}

// Asks the real NCCL's getter with `outputs`. If that fails, `own` gets the name and the text of our setting.
template <auto Getter, class Own, class... Outputs>
ncclResult_t read_parameter(const char* function, ncclParamHandle_t handle, Own own, Outputs... outputs) {
  const Parameter* const parameter = parameter_of(handle);
  if (parameter == nullptr) return invalid_argument(function, "h is not a handle of ncclParamBind");
  if (parameter->real != nullptr && ((*real_nccl()).*Getter)(parameter->real, outputs...) == ncclSuccess) {
    return ncclSuccess;
  }
  const std::optional<std::string> text = own_value(parameter->name);
  if (text.has_value()) return own(parameter->name, *text);
  return invalid_argument(function,
                          parameter->name + " has another type or size; ncclParamGetParameter gives its text");
}

// The strings handed out stay valid until the same thread asks again.
thread_local std::string string_by_handle;
thread_local std::string string_by_key;
thread_local std::vector<std::string> key_names;
thread_local std::vector<const char*> keys;

template <auto Getter, class Integer>
ncclResult_t read_integer(const char* function, ncclParamHandle_t handle, Integer* out) {
  if (out == nullptr) return invalid_argument(function, "out is NULL");
  const auto convert = [&](const std::string& name, const std::string& text) {
    int64_t value = 0;
    const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), value);
    if (error != std::errc() || end != text.data() + text.size()) {
      const Result<int64_t> size = parse_size(text);  // 64K, 0x10
      if (!size.ok()) return invalid_argument(function, name + "=\"" + text + "\" is not an integer");
      value = size.value();
    }
    if (!std::in_range<Integer>(value)) {
      return invalid_argument(function, name + "=" + text + " does not fit the type asked for");
    }
    *out = static_cast<Integer>(value);
    return ncclSuccess;
  };
  return read_parameter<Getter>(function, handle, convert, out);
}

}  // namespace

ncclResult_t ncclParamBind(ncclParamHandle_t* out, const char* key) noexcept {
  constexpr const char* kFunction = "ncclParamBind";
  if (out == nullptr) return invalid_argument(kFunction, "out is NULL");
  *out = nullptr;
  if (key == nullptr) return invalid_argument(kFunction, "key is NULL");
  ncclParamHandle_t real = nullptr;
  if (const RealNccl* const nccl = nccl_with_parameters()) nccl->ncclParamBind(&real, key);
  if (real == nullptr && !own_value(key)) return invalid_argument(kFunction, std::string(key) + " is not a setting");
  const std::lock_guard lock(bound_parameters().mutex);
  Parameter& parameter = bound_parameters().by_name.try_emplace(key, Parameter{key, real}).first->second;
  *out = reinterpret_cast<ncclParamHandle_t>(&parameter);
  return ncclSuccess;
}

ncclResult_t ncclParamGetI8(ncclParamHandle_t h, int8_t* out) noexcept {
  return read_integer<&RealNccl::ncclParamGetI8>("ncclParamGetI8", h, out);
}
ncclResult_t ncclParamGetI16(ncclParamHandle_t h, int16_t* out) noexcept {
  return read_integer<&RealNccl::ncclParamGetI16>("ncclParamGetI16", h, out);
}
ncclResult_t ncclParamGetI32(ncclParamHandle_t h, int32_t* out) noexcept {
  return read_integer<&RealNccl::ncclParamGetI32>("ncclParamGetI32", h, out);
}
ncclResult_t ncclParamGetI64(ncclParamHandle_t h, int64_t* out) noexcept {
  return read_integer<&RealNccl::ncclParamGetI64>("ncclParamGetI64", h, out);
}
ncclResult_t ncclParamGetU8(ncclParamHandle_t h, uint8_t* out) noexcept {
  return read_integer<&RealNccl::ncclParamGetU8>("ncclParamGetU8", h, out);
}
ncclResult_t ncclParamGetU16(ncclParamHandle_t h, uint16_t* out) noexcept {
  return read_integer<&RealNccl::ncclParamGetU16>("ncclParamGetU16", h, out);
}
ncclResult_t ncclParamGetU32(ncclParamHandle_t h, uint32_t* out) noexcept {
  return read_integer<&RealNccl::ncclParamGetU32>("ncclParamGetU32", h, out);
}
ncclResult_t ncclParamGetU64(ncclParamHandle_t h, uint64_t* out) noexcept {
  return read_integer<&RealNccl::ncclParamGetU64>("ncclParamGetU64", h, out);
}

ncclResult_t ncclParamGetStr(ncclParamHandle_t h, const char** out) noexcept {
  constexpr const char* kFunction = "ncclParamGetStr";
  if (out == nullptr) return invalid_argument(kFunction, "out is NULL");
  const auto keep = [out](const std::string& /*name*/, const std::string& text) {
    *out = string_by_handle.assign(text).c_str();
    return ncclSuccess;
  };
  return read_parameter<&RealNccl::ncclParamGetStr>(kFunction, h, keep, out);
}

// Of our settings, copies the text without a terminator; *len receives its length.
ncclResult_t ncclParamGet(ncclParamHandle_t h, void* out, int maxLen, int* len) noexcept {
  constexpr const char* kFunction = "ncclParamGet";
  if (out == nullptr || len == nullptr) return invalid_argument(kFunction, "out or len is NULL");
  const auto copy = [&](const std::string& name, const std::string& text) {
    if (maxLen < 0 || text.size() > static_cast<size_t>(maxLen)) {
      return invalid_argument(
          kFunction, name + " has " + std::to_string(text.size()) + " bytes, maxLen is " + std::to_string(maxLen));
    }
    std::memcpy(out, text.data(), text.size());
    *len = static_cast<int>(text.size());
    return ncclSuccess;
  };
  return read_parameter<&RealNccl::ncclParamGet>(kFunction, h, copy, out, maxLen, len);
}

ncclResult_t ncclParamGetParameter(const char* key, const char** value, int* valueLen) noexcept {
  constexpr const char* kFunction = "ncclParamGetParameter";
  if (key == nullptr || value == nullptr) return invalid_argument(kFunction, "key or value is NULL");
  *value = nullptr;
  if (valueLen != nullptr) *valueLen = 0;
  const RealNccl* const nccl = nccl_with_parameters();
  if (nccl != nullptr && nccl->ncclParamGetParameter(key, value, valueLen) == ncclSuccess) return ncclSuccess;
  const std::optional<std::string> text = own_value(key);
  if (!text.has_value()) return invalid_argument(kFunction, std::string(key) + " is not a setting");
  string_by_key = *text;
  *value = string_by_key.c_str();
  if (valueLen != nullptr) *valueLen = static_cast<int>(string_by_key.size());
  return ncclSuccess;
}

ncclResult_t ncclParamGetAllParameterKeys(const char*** table, int* tableLen) noexcept {
  if (table == nullptr || tableLen == nullptr) {
    return invalid_argument("ncclParamGetAllParameterKeys", "table or tableLen is NULL");
  }
  key_names.clear();
  const RealNccl* const nccl = nccl_with_parameters();
  if (nccl != nullptr && nccl->ncclParamGetAllParameterKeys(table, tableLen) == ncclSuccess) {
    key_names.assign(*table, *table + *tableLen);
  }
  for (const SettingDescription& setting : describe_settings()) {
    if (std::ranges::count(key_names, setting.name) == 0) key_names.push_back(setting.name);
  }
  keys.clear();
  for (const std::string& name : key_names) keys.push_back(name.c_str());
  *table = keys.data();
  *tableLen = static_cast<int>(keys.size());
  return ncclSuccess;
}

void ncclParamDumpAll() noexcept {
  if (const RealNccl* const nccl = nccl_with_parameters()) nccl->ncclParamDumpAll();
  for (const SettingDescription& setting : describe_settings()) {
    THESEUS_INFO(kLogEnv, setting.name + "=" + setting.value + " (" + setting.source + ")");
  }
}

}  // namespace theseus::nccl_api
