#include "engines/nccl/verdict.h"

#include <fcntl.h>
#include <link.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <mutex>
#include <span>
#include <sstream>

#include "base/env.h"
#include "base/ids.h"
#include "base/notice.h"
#include "base/os/cache_folder.h"
#include "base/os/fd.h"
#include "drivers/cuda/real/program_gpus.h"

namespace theseus {
namespace {

constexpr size_t kLongestVerdict = 64 << 10;
constexpr size_t kLongestVerdictReason = 300;

bool is_printable(char c) { return c >= ' ' && c <= '~'; }

std::string hexadecimal(std::span<const uint8_t> bytes) {
  constexpr std::string_view kDigits = "0123456789abcdef";
  std::string text;
  for (const uint8_t byte : bytes) text.append({kDigits[byte >> 4], kDigits[byte & 15]});
  return text;
}

// The lines of a verdict, each a key and its value, in a fixed order.
class VerdictLines {
 public:
  explicit VerdictLines(std::string_view text) : rest_(text) {}

  Status take(std::string_view key, std::string& value) {
    ++number_;
    const size_t end = rest_.find('\n');
    std::string_view line = rest_.substr(0, end);
    rest_.remove_prefix(end == std::string_view::npos ? rest_.size() : end + 1);
    while (line.ends_with('\r') || line.ends_with(' ')) line.remove_suffix(1);
    if (!std::ranges::all_of(line, is_printable)) return fault("only printable ASCII is allowed");
    if (!line.starts_with(std::string(key) + " ")) return fault("expected '" + std::string(key) + "' and its value");
    value = line.substr(key.size() + 1);
    return {};
  }
  bool at_end() const { return rest_.find_first_not_of(" \r\n") == std::string_view::npos; }
  Status fault(const std::string& what) const {
    return Status::argument("line " + std::to_string(number_) + ": " + what);
  }

 private:
  std::string_view rest_;
  int number_ = 0;
};

std::string build_id_in(const char* notes, size_t bytes) {
  const auto padded = [](size_t size) { return (size + 3) / 4 * 4; };
  for (size_t at = 0; at + sizeof(ElfW(Nhdr)) <= bytes;) {
    ElfW(Nhdr) note;
    std::memcpy(&note, notes + at, sizeof note);
    at += sizeof note + padded(note.n_namesz);
    if (note.n_type == NT_GNU_BUILD_ID) {
      return hexadecimal({reinterpret_cast<const uint8_t*>(notes + at), note.n_descsz});
    }
    at += padded(note.n_descsz);
  }
  return "";
}

struct BuildSearch {
  const void* address;
  std::string id;
};

// For dl_iterate_phdr: stops at the library that holds the address.
int find_build_id(dl_phdr_info* library, size_t /*size*/, void* search) {
  auto& [address, id] = *static_cast<BuildSearch*>(search);
  const std::span segments(library->dlpi_phdr, library->dlpi_phnum);
  const uintptr_t own = reinterpret_cast<uintptr_t>(address) - library->dlpi_addr;
  const auto holds_own = [own](const ElfW(Phdr) & each) {
    return each.p_type == PT_LOAD && own - each.p_vaddr < each.p_memsz;
  };
  if (std::ranges::none_of(segments, holds_own)) return 0;
  for (const ElfW(Phdr) & segment : segments) {
    if (segment.p_type != PT_NOTE || !id.empty()) continue;
    // NOLINTNEXTLINE(performance-no-int-to-ptr): the loader gives addresses as numbers
    id = build_id_in(reinterpret_cast<const char*>(library->dlpi_addr + segment.p_vaddr), segment.p_memsz);
  }
  return 1;
}

Result<CheckVerdict> read_verdict_file(const Fd& file) {
  if (!file.valid()) return Status::from_errno("cannot open it", errno);
  std::string text(kLongestVerdict + 1, '\0');
  const ssize_t got = pread(file.get(), text.data(), text.size(), 0);
  if (got < 0) return Status::from_errno("cannot read it", errno);
  text.resize(static_cast<size_t>(got));
  return parse_verdict(text);
}

}  // namespace

std::string format_verdict(const CheckVerdict& verdict) {
  std::string text = "theseus-check 1\ndriver " + verdict.driver + "\nbuild " + verdict.build + "\ngpus";
  for (const std::string& gpu : verdict.gpus) text += " " + gpu;
  if (verdict.passed) return text + "\nverdict pass\n";
  std::string reason = verdict.reason.substr(0, kLongestVerdictReason);
  std::ranges::replace_if(reason, std::not_fn(is_printable), '?');
  const bool blank = reason.find_first_not_of(' ') == std::string::npos;
  return text + "\nverdict fail\nreason " + (blank ? "unknown" : reason) + "\n";
}

Result<CheckVerdict> parse_verdict(std::string_view text) {
  if (text.size() > kLongestVerdict) return Status::argument("it is longer than 64 KB");
  VerdictLines lines(text);
  CheckVerdict verdict;
  std::string value;
  THESEUS_TRY(lines.take("theseus-check", value));
  if (value != "1") return lines.fault("this release reads only version 1");
  THESEUS_TRY(lines.take("driver", verdict.driver));
  THESEUS_TRY(lines.take("build", verdict.build));
  THESEUS_TRY(lines.take("gpus", value));
  std::istringstream words(value);
  for (std::string gpu; words >> gpu;) verdict.gpus.push_back(gpu);
  THESEUS_TRY(lines.take("verdict", value));
  if (value != "pass" && value != "fail") return lines.fault("the verdict is neither pass nor fail");
  verdict.passed = value == "pass";
  if (!verdict.passed) THESEUS_TRY(lines.take("reason", verdict.reason));
  if (!lines.at_end()) return lines.fault("nothing may follow this line");
  verdict.reason.resize(std::min(verdict.reason.size(), kLongestVerdictReason));
  return verdict;
}

std::string build_id_at(const void* address) {
  BuildSearch search{address, ""};
  dl_iterate_phdr(&find_build_id, &search);
  return search.id;
}

const std::string& build_id() {
  static const std::string& id = *new std::string(build_id_at(reinterpret_cast<const void*>(&find_build_id)));
  return id;
}

std::string uuid_of(const cuda::DeviceInfo& gpu) { return hexadecimal(gpu.uuid); }

std::string verdict_folder() { return settings::check_dir().empty() ? cache_folder("checks") : settings::check_dir(); }

std::string verdict_path(const cuda::DeviceInfo& gpu) {
  // A check that ran no generated kernel does not vouch for them.
  const char* const kernels = settings::kernels() == "generated" ? "-generated" : "";
  return verdict_folder() + "/" + uuid_of(gpu) + "-" + build_id() + kernels;
}

Status write_verdict(const std::string& path, const CheckVerdict& verdict) {
  if (verdict_folder().empty()) return Status::usage("there is no home directory for its verdict");
  std::error_code none;
  std::filesystem::create_directories(verdict_folder(), none);
  const std::string unfinished = path + "." + random_id().to_string();
  std::ofstream file(unfinished);
  file << format_verdict(verdict);
  file.close();
  if (file.good() && std::rename(unfinished.c_str(), path.c_str()) == 0) return {};
  Status failure = Status::from_errno("cannot keep a verdict in " + verdict_folder(), errno);
  unlink(unfinished.c_str());
  return failure;
}

std::optional<CheckVerdict> read_verdict(const cuda::DeviceInfo& gpu) { return read_verdict(gpu, verdict_path(gpu)); }

std::optional<CheckVerdict> read_verdict(const cuda::DeviceInfo& gpu, const std::string& path) {
  if (verdict_folder().empty() || access(path.c_str(), F_OK) != 0) return std::nullopt;
  const Result<CheckVerdict> verdict = read_verdict_file(Fd(open(path.c_str(), O_RDONLY | O_CLOEXEC | O_NONBLOCK)));
  if (!verdict.ok()) {
    static std::once_flag warned;
    const std::string writer = path == verdict_path(gpu) ? "`theseus check`" : "this job";
    std::call_once(warned, warn_user, path + ": " + verdict.status().message() + "; " + writer + " writes it anew");
    return std::nullopt;
  }
  const bool current = verdict->driver == cuda::ProgramsGpus::get().driver_version() && verdict->build == build_id() &&
                       std::ranges::count(verdict->gpus, uuid_of(gpu)) > 0;
  return current ? std::optional(*verdict) : std::nullopt;
}

}  // namespace theseus
