// Files without a name, which processes share by descriptor. A sandbox or a limit may refuse them.
#pragma once

#include <cstddef>
#include <string>

#include "base/os/fd.h"
#include "base/result.h"

namespace theseus {

// A memfd of `bytes` zeroes that take no memory yet. `name` shows in /proc, and `what` in errors, which name the call
// or limit that refused. `flags`: of memfd_create.
Result<Fd> create_memory_file(const char* name, size_t bytes, const std::string& what, unsigned flags = 0);

// Gives a range that no process has written yet its memory, and extends the file to it. Returns an errno, or 0.
int reserve_in_file(int fd, size_t offset, size_t bytes);

// An empty file to write() to: a memfd, else a file in a temporary folder.
Result<Fd> create_unnamed_file(const char* name, const std::string& what);

}  // namespace theseus
