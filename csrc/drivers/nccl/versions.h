// The releases of NCCL that Theseus can stand on. Without the C++ runtime, for the entry library too.
#pragma once

namespace theseus::nccl {

constexpr bool is_supported(int version) { return version >= 21602 && version < 30000; }

inline constexpr const char* kSupportedVersions = "NCCL 2.16.2 to any later 2.x is needed";

}  // namespace theseus::nccl
