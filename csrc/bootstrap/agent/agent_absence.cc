#include "bootstrap/agent/agent_absence.h"

#include <utility>

#include "base/clock.h"
#include "base/os/peer_user.h"
#include "base/wire.h"
#include "bootstrap/agent/agent_start.h"

namespace theseus {

void AgentAbsence::answer(const std::string& job, const std::string& host, const std::string& reason) {
  if (!listener_.valid()) {
    Result<Socket> listener = Socket::listen_unix(agent_socket_name(job, host) + "-absent");
    if (!listener.ok()) return;
    listener_ = std::move(*listener);
  }
  constexpr int kAnswersAtOnce = 16;
  for (int i = 0; i < kAnswersAtOnce; ++i) {
    const Result<Socket> asker = listener_.accept(Deadline::after(0));
    if (!asker.ok()) return;
    if (!peer_runs_as_this_user(asker->fd())) continue;
    const std::string texts = WireWriter().text(job).text(host).text(reason).take();
    (void)asker->send_all(texts.data(), texts.size(), Deadline::after(0));
  }
}

}  // namespace theseus
