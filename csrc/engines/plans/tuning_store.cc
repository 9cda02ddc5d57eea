#include "engines/plans/tuning_store.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <bit>
#include <cerrno>
#include <map>
#include <mutex>

#include "base/env.h"
#include "base/notice.h"
#include "base/os/fd.h"
#include "base/os/hanging_disk.h"
#include "base/os/per_process.h"
#include "hot_swap/succession.h"

namespace theseus {
namespace {

constexpr off_t kLongestTuningFile = 16 << 20;
// Any rank may be a replacement that knows nothing, but the offers of all would be too much for a large communicator.
constexpr int kRanksThatRecall = 8;

bool is_same_class(const TunedChoice& choice, Collective collective, uint64_t bytes) {
  return choice.collective == collective && std::bit_width(choice.bytes) == std::bit_width(bytes);
}

void put_choice(std::vector<TunedChoice>& choices, TunedChoice choice) {
  std::erase_if(choices, [&](const TunedChoice& old) { return is_same_class(old, choice.collective, choice.bytes); });
  choices.push_back(std::move(choice));
}

// What the communicators of this process have chosen, for their successors (hot_swap/succession.h).
class EarlierChoices {
 public:
  static void note(const TunedChoice& choice) {
    if (!has_lineages()) return;
    const std::lock_guard lock(instance().mutex_);
    put_choice(instance().by_shape_[choice.shape], choice);
  }

  static std::vector<TunedChoice> of(const std::string& shape) {
    const std::lock_guard lock(instance().mutex_);
    const auto found = instance().by_shape_.find(shape);
    return found == instance().by_shape_.end() ? std::vector<TunedChoice>() : found->second;
  }

 private:
  static EarlierChoices& instance() {
    return per_process([] { return new EarlierChoices; });
  }

  std::mutex mutex_;
  std::map<std::string, std::vector<TunedChoice>> by_shape_;
};

Result<size_t> tuning_file_size(const Fd& file) {
  struct stat info{};
  if (fstat(file.get(), &info) != 0) return Status::from_errno("cannot read it", errno);
  if (!S_ISREG(info.st_mode)) return Status::argument("it is not a regular file");
  if (info.st_size > kLongestTuningFile) return Status::argument("it is longer than 16 MB");
  return static_cast<size_t>(info.st_size);
}

Status tuning_file_hangs() { return Status::system("its file system does not answer"); }

Result<std::string> read_tuning_file(const std::string& path) {
  const Fd file(open(path.c_str(), O_RDONLY | O_CLOEXEC | O_NONBLOCK));
  if (!file.valid() && errno == ENOENT) return std::string(tuning_header());
  if (!file.valid()) return Status::from_errno("cannot read it", errno);
  const Result<size_t> size = tuning_file_size(file);
  if (!size.ok()) return size.status();
  std::string text(*size, '\0');
  const ssize_t got = pread(file.get(), text.data(), text.size(), 0);
  if (got != static_cast<ssize_t>(text.size())) return Status::from_errno("cannot read it", got < 0 ? errno : EIO);
  return text;
}

// One write, so that the lines of several communicators and jobs do not mix.
Status append_tuning_line(const std::string& path, std::string line) {
  const Fd file(open(path.c_str(), O_RDWR | O_APPEND | O_CREAT | O_CLOEXEC | O_NONBLOCK, 0666));
  if (!file.valid()) return Status::from_errno("cannot write it", errno);
  const Result<size_t> size = tuning_file_size(file);
  if (!size.ok()) return size.status();
  char last = '\n';
  if (*size == 0) {
    line.insert(0, tuning_header());
  } else if (pread(file.get(), &last, 1, static_cast<off_t>(*size - 1)) == 1 && last != '\n') {
    line.insert(0, "\n");
  }
  const ssize_t written = write(file.get(), line.data(), line.size());
  if (written == static_cast<ssize_t>(line.size())) return {};
  return Status::from_errno("cannot write it", written < 0 ? errno : ENOSPC);
}

}  // namespace

TuningStore::TuningStore(const Team& team)
    : path_(team.rank == 0 ? team.settings.tune_file() : ""),
      shape_(shape_name(team.topology, team.peers[0].device + (team.library == GpuLibrary::Both ? "+nccl" : ""),
                        team.links->slot_bytes())) {
  if (const Status status = path_.empty() ? Status() : read(); !status.ok()) give_up(status);
  if (choices_.empty() && team.rank < kRanksThatRecall) choices_ = EarlierChoices::of(shape_);
}

Status TuningStore::read() {
  const Result<std::string> text =
      unless_disk_hangs([path = path_] { return read_tuning_file(path); }).value_or(tuning_file_hangs());
  return text.ok() ? take(*text) : text.status();
}

void TuningStore::give_up(const Status& why) {
  static std::once_flag warned;
  std::call_once(warned, warn_user,
                 "THESEUS_TUNE_FILE=" + path_ + ": " + why.message() +
                     "; the job tunes without it and leaves it unchanged. Correct the file or name another");
  path_.clear();
}

std::string TuningStore::offer() const {
  std::string text = choices_.empty() ? "" : tuning_header();
  for (const TunedChoice& choice : choices_) text += tuning_line(choice);
  return text;
}

Status TuningStore::take(const std::string& first_offer) {
  Result<std::vector<TunedChoice>> all = parse_tuning(first_offer);
  if (!all.ok()) return all.status();
  choices_.clear();
  for (TunedChoice& choice : *all) {
    if (choice.shape != shape_) continue;
    EarlierChoices::note(choice);
    put_choice(choices_, std::move(choice));
  }
  return {};
}

const TunedChoice* TuningStore::find(Collective collective, uint64_t bytes) const {
  const auto found = std::ranges::find_if(
      choices_, [&](const TunedChoice& choice) { return is_same_class(choice, collective, bytes); });
  return found == choices_.end() ? nullptr : &*found;
}

void TuningStore::keep(Collective collective, uint64_t bytes, const Variant& variant, double seconds) {
  const TunedChoice choice{shape_, collective, bytes, variant, seconds};
  EarlierChoices::note(choice);
  const TunedChoice* const known = find(collective, bytes);
  if (path_.empty() || (known != nullptr && known->variant == variant)) return;
  const auto append = [path = path_, line = tuning_line(choice)] { return append_tuning_line(path, line); };
  const Status status = unless_disk_hangs(append).value_or(tuning_file_hangs());
  if (!status.ok()) give_up(status);
}

}  // namespace theseus
