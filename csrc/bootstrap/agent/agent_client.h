// This process's connection to the node's agent (theseus_py/agent), which keeps the job's log.
//
// The client runs on the watch thread; no request waits for it. If no agent of this job and host listens, the command
// in THESEUS_AGENT starts one; if the agent dies, a process of the host starts another after 2 s. Without a command,
// the client finds an agent that was started by other means. If none appears, the client gives `theseus status` the
// reason.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <string>

#include "base/os/fd.h"
#include "base/result.h"
#include "base/shared_log.h"

namespace theseus {

class AgentClient {
 public:
  static AgentClient& instance();

  // Connects from now on, for ever. The descriptors are this process's pages for the agent, and are duplicated; -1:
  // none. Later calls change nothing.
  void start(const std::string& job, const std::string& host, int flow_page_fd, int call_page_fd = -1);
  // Leaves the agent for that of another job name, and hands it the log read so far. Before start(), it does nothing.
  void change_job(const std::string& job);

  // The agent that has last welcomed this process. All is empty before that.
  struct Contact {
    std::string job;
    std::string address;  // where other agents reach it; opaque
    std::string members;  // its member list; opaque
  };
  Contact contact() const;

  bool connected() const;
  uint64_t log_id() const;          // 0: none yet
  std::string body_folder() const;  // plans by hash, 16 hexadecimal digits; empty: not known yet
  // A reader from the log's start; null until the log exists.
  std::unique_ptr<SharedLogReader> open_log() const;
  // Called on the watch thread when a log first becomes available (soon, where one is), or its id changes.
  void on_log(std::function<void()> callback);

  // Asks the agents to append a record (context/record.h); `body`: the plan file that it names by hash, if any. `done`
  // is called once, on the watch thread: InvalidArgument, InvalidUsage: refused, with the reason; Timeout: the agents
  // have no quorum, or did not answer (the record may yet be appended); SystemError: there is no agent.
  void append(std::string record, Fd body, std::function<void(Status)> done);
  // Gives the agent a member list to merge with its own: the payload of MEMBERS.
  void set_members(std::string list);
  // Sends a rank's state (hot_swap/rank_report.h). It is dropped if no agent is connected or the previous one is still
  // queued, as the next report supersedes it.
  void report(std::string payload);
  // How far this process follows the log (hot_swap/job_log.h). The newest is sent soon, and again to every later
  // agent.
  void set_standing(std::string payload);
  // The same for the hosts that its communicators connect it to (hot_swap/connected_hosts.h). On the watch thread.
  void set_connected_hosts(std::string payload);
  // Counts the logs that came: one that an agent has written anew has the old id, and is another file.
  uint64_t log_generation() const;

  struct Trouble {
    std::string lost;     // why this host's ranks get no healing; empty: they do, or may soon
    std::string warning;  // anything else that the user should know
  };
  // The problem that the agent has reported, or why there is no agent.
  Trouble trouble() const;
  // The error of a call that has waited too long, with what the agents have found to hold the job up.
  Status timeout(const std::string& message) const;

 private:
  AgentClient();
  struct Impl;
  Impl* impl_;  // for the life of the process, like the watch thread
};

}  // namespace theseus
