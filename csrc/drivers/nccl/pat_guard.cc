#include "drivers/nccl/pat_guard.h"

#include <dlfcn.h>

#include <algorithm>
#include <atomic>
#include <cctype>
#include <climits>
#include <cstdlib>
#include <cstring>
#include <mutex>
#include <optional>
#include <sstream>
#include <string>
#include <utility>
#include <vector>

#include "base/notice.h"
#include "drivers/nccl/launcher_rank.h"
#include "drivers/nccl/plugin_library.h"

namespace theseus::nccl {
namespace {

constexpr int kFirstWithPatFault = 23100;

std::atomic<bool> guards_each_call{false};
// A job has many communicators, and only its first rank is the first in all of its own.
std::atomic<bool> is_first_rank{true};

std::string in_lower_case(const char* given) {
  std::string text = given == nullptr ? "" : given;
  for (char& each : text) each = static_cast<char>(std::tolower(static_cast<unsigned char>(each)));
  return text;
}

// Not through base/env.h, which reads once: NCCL reads these again for each communicator.
std::string nccl_variable(const char* name) { return in_lower_case(std::getenv(name)); }

std::vector<std::string> tokens_of(const std::string& text, char separator) {
  std::vector<std::string> tokens;
  std::istringstream stream(text);
  for (std::string token; std::getline(stream, token, separator);) {
    if (!token.empty()) tokens.push_back(token);
  }
  return tokens;
}

// Whether a list like "ring,pat;allreduce:^tree" allows `item` for ReduceScatter; nothing if no entry applies to that.
std::optional<bool> list_allows(const char* variable, const char* item) {
  std::optional<bool> allowed;
  for (const std::string& entry : tokens_of(nccl_variable(variable), ';')) {
    const std::vector<std::string> parts = tokens_of(entry, ':');
    if (parts.empty() || (parts.size() > 1 && parts[0] != "reducescatter")) continue;
    const bool negated = parts.back().starts_with('^');
    allowed = (std::ranges::count(tokens_of(parts.back().substr(negated ? 1 : 0), ','), item) > 0) != negated;
  }
  return allowed;
}

// NCCL reads this one only once.
const std::string& pat_enable() {
  static const std::string& value = *new std::string(nccl_variable("NCCL_PAT_ENABLE"));
  return value;
}

bool settings_allow_pat() {
  return pat_enable() != "0" && list_allows("NCCL_ALGO", "pat").value_or(true) &&
         list_allows("NCCL_PROTO", "simple").value_or(true);
}

void tell_of_pat_once(int version, const std::string& remedy) {
  static std::atomic<bool> told{false};
  if (told.exchange(true)) return;
  tell_user(
      "NCCL " + version_text(version) +
      " can return the plain sum for a ReduceScatter with Avg or PreMulSum when it chooses its PAT algorithm, so " +
      remedy);
}

// ncclCollConfig_t of NCCL 2.32. The default is of 2.31, which lacks the last member.
struct CallConfig {
  size_t size = offsetof(CallConfig, launch_event);
  unsigned magic = 0xcafebeef;
  unsigned version = kFirstWithPatFault;
  void* extensions = nullptr;
  int min_blocks = INT_MIN;
  int max_blocks = INT_MIN;
  int nvls_blocks = INT_MIN;
  int cluster_size = INT_MIN;
  const char* selection = nullptr;
  int forces_selection = 1;
  int block_policy = INT_MIN;
  uint64_t profiler_tag = 0;
  void* launch_event = nullptr;
};

CallConfig config_of(const Call& call) {
  CallConfig config;
  if (call.options == nullptr) return config;
  const size_t size = std::min(*static_cast<const size_t*>(call.options.get()), sizeof config);
  std::memcpy(static_cast<void*>(&config), call.options.get(), size);
  config.size = size;
  return config;
}

// A selection that is not forced falls back to all algorithms.
bool selects_other_than_pat(const CallConfig& config) {
  const std::vector<std::string> terms = tokens_of(in_lower_case(config.selection), ',');
  return config.forces_selection == 1 && !terms.empty() && std::ranges::all_of(terms, [](const std::string& term) {
           return term.starts_with("ring") || term.starts_with("nvls") || term.starts_with("collnet") ||
                  term.starts_with("symk") || term.starts_with("tree");
         });
}

Status run_with_selection(const Library& library, void* comm, Call call) {
  CallConfig config = config_of(call);
  if (!selects_other_than_pat(config)) {
    config.selection = "^PAT";
    config.forces_selection = 1;
    call.options = std::make_shared<CallConfig>(config);
  }
  return run(library, comm, call);
}

// Each block passes along the ring and ends at its rank, as in Ring's ReduceScatter.
Status run_as_reduces(const Library& library, void* comm, const Call& whole, int ranks) {
  THESEUS_TRY(call(library, "ncclGroupStart"));
  Status status;
  Call part = whole;
  part.collective = Collective::Reduce;
  for (part.root = 0; part.root < ranks && (status.ok() || status.code() == Code::InProgress); ++part.root) {
    part.send =
        static_cast<const char*>(whole.send) + static_cast<size_t>(part.root) * whole.count * size_of(whole.type);
    if (whole.options != nullptr) {
      CallConfig config = config_of(whole);
      config.selection = nullptr;
      if (part.root + 1 < ranks) config.launch_event = nullptr;
      part.options = std::make_shared<CallConfig>(config);
    }
    status = run(library, comm, part);
  }
  const Status ended = call(library, "ncclGroupEnd");
  return status.ok() || status.code() == Code::InProgress ? ended : status;
}

// It gives NCCL settings that cannot be seen here. Without the variable, NCCL looks for one by its default name.
bool has_environment_plugin() {
  if (const std::string named = nccl_variable("NCCL_ENV_PLUGIN"); !named.empty()) return named != "none";
  void* const handle = dlopen("libnccl-env.so", RTLD_LAZY | RTLD_NOLOAD);
  if (handle != nullptr) dlclose(handle);
  return handle != nullptr;
}

}  // namespace

PatGuard pat_guard_for(int version, bool shares_host) {
  if (version < kFirstWithPatFault) return PatGuard::None;
  const bool hidden = has_environment_plugin();
  if (!settings_allow_pat() && !hidden) return PatGuard::None;
  // With several ranks on a node PAT needs NVLS, which refuses these operators. NCCL_PAT_ENABLE=1 skips checks of that.
  if (shares_host && !hidden && (pat_enable().empty() || pat_enable() == "2")) return PatGuard::None;
  const auto applies = [](const char* variable) { return list_allows(variable, "").has_value(); };
  const bool overridden = hidden || applies("NCCL_ALGO") || applies("NCCL_PROTO") || applies("NCCL_SYM_KERNEL");
  return overridden ? PatGuard::Reduces : PatGuard::Selection;
}

Status run_guarded(const Library& library, void* comm, const Call& call, PatGuard guard, int ranks) {
  const bool scales = call.op >= static_cast<int>(RedOp::Avg);  // NCCL's handles of PreMulSum are above it
  if (guard == PatGuard::None || call.collective != Collective::ReduceScatter || !scales) {
    return run(library, comm, call);
  }
  if (is_first_rank.exchange(false)) tell_of_pat_once(library.version(), "Theseus keeps such calls off PAT");
  return guard == PatGuard::Selection ? run_with_selection(library, comm, call)
                                      : run_as_reduces(library, comm, call, ranks);
}

void note_guarded_communicator(int rank) {
  guards_each_call = true;
  if (rank != 0) is_first_rank = false;
}

int unguarded_version(const void* in_nccl) { return guards_each_call ? 0 : version_at(in_nccl); }

void guard_pat_by_environment(int version) {
  if (version < kFirstWithPatFault) return;
  static std::mutex mutex;
  static bool is_first_communicator = true;
  static bool turned_off = false;
  const std::lock_guard lock(mutex);
  const bool in_time = std::exchange(is_first_communicator, false);  // for NCCL to read NCCL_PAT_ENABLE
  if (turned_off || !settings_allow_pat()) return;
  // NCCL_PAT_ENABLE would leave a collective for which the user names only PAT without an algorithm.
  const std::string algorithms = nccl_variable("NCCL_ALGO");
  turned_off = in_time && algorithms.find("pat") == std::string::npos;
  const std::string name = turned_off ? "NCCL_PAT_ENABLE" : "NCCL_ALGO";
  const std::string value = turned_off ? "0" : algorithms.empty() ? "^pat" : algorithms + ";reducescatter:ring";
  setenv(name.c_str(), value.c_str(), /*replace=*/1);
  if (!is_first_rank_of_launcher()) return;
  tell_of_pat_once(version, "Theseus sets " + name + "=" + value + "; sums of ReduceScatter may round differently");
}

}  // namespace theseus::nccl
