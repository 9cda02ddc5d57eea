#include "drivers/nccl/overrides.h"

#include <atomic>
#include <cstdlib>
#include <utility>

namespace theseus::nccl {
namespace {

// Never freed, because NCCL keeps the pointers.
struct Override {
  std::string name;
  std::optional<std::string> value;
  const Override* older = nullptr;
};
std::atomic<const Override*> newest_override{nullptr};

}  // namespace

void override_setting(const std::string& name, std::optional<std::string> value) {
  auto* const made = new Override{name, std::move(value)};
  while (!newest_override.compare_exchange_weak(made->older, made)) {
  }
}

const char* getenv_of_nccl(const char* name) {
  for (const Override* each = newest_override; each != nullptr; each = each->older) {
    if (each->name == name) return each->value.has_value() ? each->value->c_str() : nullptr;
  }
  return std::getenv(name);
}

}  // namespace theseus::nccl
