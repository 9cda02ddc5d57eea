#include "base/notice.h"

#include <fcntl.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <array>
#include <string>

#include "base/os/fd.h"

namespace theseus::notice_test {
namespace {

TEST(Notice, AFullPipeDelaysTheLineAndNotTheCaller) {
  std::array<int, 2> ends{};
  ASSERT_EQ(pipe(ends.data()), 0);
  const Fd reading(ends[0]);
  const Fd writing(ends[1]);
  const Fd errors(dup(STDERR_FILENO));
  const std::string filler(static_cast<size_t>(fcntl(writing.get(), F_GETPIPE_SZ)), '.');
  ASSERT_EQ(write(writing.get(), filler.data(), filler.size()), std::ssize(filler));
  dup2(writing.get(), STDERR_FILENO);
  tell_user("late");
  std::string text;
  for (char byte = 0; !text.ends_with('\n') && read(reading.get(), &byte, 1) == 1;) text += byte;
  dup2(errors.get(), STDERR_FILENO);
  EXPECT_EQ(text.substr(filler.size()), "theseus: late\n");
}

}  // namespace
}  // namespace theseus::notice_test
