// The child process in which a rank checks the net plugin, so that a crash or a hang is only a failed check.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/os/fd.h"
#include "engines/nccl/network/check_message.h"

namespace theseus {

class CheckProcess {
 public:
  explicit CheckProcess(std::vector<std::string> arguments);
  // Ends it, and waits until its GPU memory is free.
  ~CheckProcess();
  CheckProcess(const CheckProcess&) = delete;
  CheckProcess& operator=(const CheckProcess&) = delete;

  void send(const CheckMessage& message);
  // Running if nothing has come in time. An outcome is returned again by every later call.
  CheckMessage receive(const Deadline& deadline);

 private:
  // Returns how it has ended.
  std::string end();

  Fd socket_;
  int pid_ = -1;
  std::optional<CheckMessage> outcome_;
};

}  // namespace theseus
