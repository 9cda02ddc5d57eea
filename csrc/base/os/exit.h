// Work of a background thread that the end of the process must not cut short.
//
// exit() destroys the static objects of every library while other threads run on. Ours are never destroyed; those of
// others are, and a thread that is inside NVRTC then crashes a program that had succeeded.
#pragma once

namespace theseus {

// While one that was granted lives, exit() waits before it destroys anything, for at most kLongestSeconds.
class ExitDelay {
 public:
  static constexpr double kLongestSeconds = 30;

  ExitDelay();
  ~ExitDelay();
  ExitDelay(const ExitDelay&) = delete;
  ExitDelay& operator=(const ExitDelay&) = delete;

  // False: the process is ending already, and the work must not begin.
  bool granted() const { return granted_; }

 private:
  bool granted_;
};

}  // namespace theseus
