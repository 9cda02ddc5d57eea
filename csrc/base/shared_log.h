// The job log in shared memory: a file that one process (the agent) appends to and many (the ranks) read.
//
// A head, then records: {length u32, crc32c u32, bytes, padding to 8}. An append writes the record, then publishes the
// new count in the head with release order, so that a reader never sees half a record. A reader still checks length and
// CRC, since the disk may have lost power. Records are written by index: an index below the count must repeat the
// existing record (a restarted agent replays its journal); a different record freezes the log permanently.
//
// A file need not begin at index 0: compaction replaces it with one that begins where it ended (first()).
//
// Only the writer maps the head. All else goes by pwrite() and pread(), so that a full disk or a file cut short is an
// error, and no SIGBUS in a rank.
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <string_view>

#include "base/os/fd.h"
#include "base/result.h"

namespace theseus {

// Bytes of one record at most.
inline constexpr uint32_t kLongestLogRecord = 16u << 20;

class SharedLogWriter {
 public:
  // Creates the file (mode 0600), or opens one of the same log id, first index and version. One writer at a time
  // (flock). InvalidUsage: another process writes it, it belongs to another log, or it is frozen. SystemError: no
  // space, no permission, or a damaged file.
  static Result<std::unique_ptr<SharedLogWriter>> open(const std::string& path, uint64_t log_id,
                                                       uint64_t capacity_bytes = 64u << 20, uint64_t first = 0);
  ~SharedLogWriter();

  uint64_t log_id() const;
  uint64_t first() const;
  uint64_t count() const;  // the next index
  bool frozen() const;
  // Appends record number `index` (== count()), or checks an older one against what stands there. InvalidUsage: a gap,
  // or frozen (also by this call: what stands at `index` differs). SystemError: no room; nothing was appended.
  Status append(uint64_t index, std::string_view bytes);
  // Refuses all further records: the writer knows that the logs have diverged.
  void freeze();
  // A read-only descriptor of a copy in memory, for passing to readers. It grows only while this writer lives.
  int fd() const;

 private:
  struct Impl;
  explicit SharedLogWriter(std::unique_ptr<Impl> impl);
  std::unique_ptr<Impl> impl_;
};

class SharedLogReader {
 public:
  // SystemError: the file cannot be read, or is not a job log (a writer may be killed before it writes the head).
  static Result<std::unique_ptr<SharedLogReader>> open(const std::string& path);
  static Result<std::unique_ptr<SharedLogReader>> from_fd(Fd fd);
  ~SharedLogReader();

  uint64_t log_id() const;
  uint64_t first() const;     // the index of the file's first record
  uint64_t count() const;     // the index after the last published record; the largest number if that cannot be read
  uint64_t position() const;  // the index of the next record to read
  bool frozen() const;
  // The next record into `bytes` (a copy); false where there is none yet. SystemError: the file is damaged from here
  // on.
  Result<bool> next(std::string& bytes);

 private:
  struct Impl;
  explicit SharedLogReader(std::unique_ptr<Impl> impl);
  std::unique_ptr<Impl> impl_;
};

}  // namespace theseus
