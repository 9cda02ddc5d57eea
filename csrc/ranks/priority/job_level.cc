#include "ranks/priority/job_level.h"

#include <sys/epoll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <cstdlib>
#include <functional>
#include <string>

#include "base/env.h"
#include "base/frame.h"
#include "base/log.h"
#include "base/os/fork.h"
#include "base/os/peer_user.h"
#include "base/os/per_process.h"
#include "base/rdma/fabric_classes.h"
#include "base/wire.h"
#include "bootstrap/interfaces.h"
#include "bootstrap/process_server.h"
#include "drivers/verbs/paths.h"
#include "hot_swap/job_name.h"
#include "ranks/priority/coflow.h"
#include "transport/tcp/traffic_class.h"

namespace theseus {
namespace {

constexpr uint32_t kLevellerVersion = 1;
enum Kind : uint32_t { kHello = 1, kLevel = 2, kConnections = 3, kRdmaPaths = 5 };
constexpr double kLevellerTickSeconds = 0.25;
constexpr int kTicksBetweenTries = 4;
constexpr uint32_t kMaxLevels = 64;
constexpr uint8_t kHighestDscp = Marks(kMarks, 1).dscp(0);
// What fits into an empty socket; the agent marks the rest by itself.
constexpr size_t kMaxConnections = 2000;
// A process has one level, so a sample of its paths will do.
constexpr size_t kMaxRdmaPaths = 1000;

// For the life of the process, like the watch thread, which alone touches it.
class Client {
 public:
  Client(ProcessServer& server, std::string name, std::string job)
      : server_(server), loop_(server.loop()), name_(std::move(name)), job_(std::move(job)) {
    ClassedConnections::begin();
    loop_.add_timer(kLevellerTickSeconds, [this] { tick(); });
    tick();
  }

 private:
  void tick() {
    if (!socket_.valid() && ticks_++ % kTicksBetweenTries == 0) connect();
    if (socket_.valid() && ClassedConnections::version() != reported_version_) report_connections();
    if (socket_.valid() && verbs::ListedPath::version() != reported_paths_) report_rdma_paths();
  }

  void connect() {
    Result<Socket> agent = Socket::connect_unix(name_, Deadline::after(0));
    if (!agent.ok() || !peer_runs_as_this_user_or_root(agent->fd())) return;
    socket_ = std::move(*agent);
    // Also without a level: a job gets one only after its connections have opened.
    server_.mark_control_traffic(kHighestDscp);
    received_.reset();
    reported_version_ = ~ClassedConnections::version();
    reported_paths_ = 0;
    loop_.watch(socket_.fd(), EPOLLIN, [this](uint32_t) { receive(); });
    WireWriter hello;
    hello.number(kLevellerVersion).number(static_cast<uint32_t>(getpid())).text(job_);
    send(kHello, hello.number(uint32_t{0}).number(uint32_t{0}).text(host_identity()).take());
  }

  void report_connections() {
    reported_version_ = ClassedConnections::version();
    std::vector<ConnectionName> all = ClassedConnections::list();
    all.resize(std::min(all.size(), kMaxConnections));
    WireWriter out;
    out.number(static_cast<uint32_t>(all.size()));
    for (const ConnectionName& each : all) {
      for (const uint8_t byte : each.source) out.number(byte);
      for (const uint8_t byte : each.destination) out.number(byte);
      out.number(each.source_port).number(each.destination_port);
    }
    send(kConnections, out.take());
  }

  void report_rdma_paths() {
    reported_paths_ = verbs::ListedPath::version();
    const std::vector<verbs::ListedPath::Ends> all = verbs::ListedPath::all();
    const size_t count = std::min(all.size(), kMaxRdmaPaths);
    WireWriter out;
    out.number(static_cast<uint32_t>(fabric_classes().count())).number(static_cast<uint32_t>(count));
    for (size_t i = 0; i < count; ++i) {
      const auto& [source, destination] = all[i * all.size() / count];
      for (const uint8_t byte : source) out.number(byte);
      for (const uint8_t byte : destination) out.number(byte);
    }
    send(kRdmaPaths, out.take());
  }

  void send(uint32_t kind, const std::string& payload) {
    if (!socket_.valid()) return;
    const std::string frame = encode_frame(kind, payload);
    // An agent that does not read counts as absent.
    const ssize_t sent = ::send(socket_.fd(), frame.data(), frame.size(), MSG_NOSIGNAL | MSG_DONTWAIT);
    if (sent != static_cast<ssize_t>(frame.size())) lose();
  }

  void receive() {
    if (!socket_.valid()) return;
    char bytes[256];
    const ssize_t got = recv(socket_.fd(), bytes, sizeof bytes, MSG_DONTWAIT);
    if (got < 0 && (errno == EAGAIN || errno == EINTR)) return;
    if (got <= 0) return lose();
    received_.feed(bytes, static_cast<size_t>(got));
    while (const std::optional<Frame> frame = received_.next()) {
      WireReader in(frame->payload);
      const auto level = in.number<uint32_t>();
      const auto levels = in.number<uint32_t>();
      if (!in.at_end() || frame->type != kLevel || levels > kMaxLevels || level >= levels) return lose();
      THESEUS_INFO(kLogNet, "job %s has level %u of %u", job_.c_str(), level, levels);
      set_job_level(static_cast<int>(level), static_cast<int>(levels));
      ranked_ = true;
    }
    if (received_.oversized()) lose();
  }

  void lose() {
    loop_.unwatch(socket_.fd());
    socket_.close();
    ticks_ = 1;
    server_.mark_control_traffic(0);
    if (ranked_) set_job_level(0, 1);
    ranked_ = false;
  }

  ProcessServer& server_;
  EventLoop& loop_;
  const std::string name_;
  const std::string job_;
  Socket socket_;
  FrameDecoder received_{2 * sizeof(uint32_t)};
  uint64_t reported_version_ = 0;
  uint64_t reported_paths_ = 0;
  int ticks_ = 0;
  bool ranked_ = false;
};

// `theseus run` may draw another name on each host, so the launcher's rendezvous address replaces a drawn one,
// unless it is that of every single-host job. theseus_common/step_reports.py has the same rule.
std::string name_of_job() {
  std::string name = settings::leveller_job();
  const char* const given = std::getenv("MASTER_ADDR");
  const std::string address = given != nullptr ? given : "";
  const bool is_local = address.starts_with("localhost") || address.starts_with("127.") || address.starts_with("::1");
  if (!is_name_of_run(name) || address.empty() || is_local) return name;
  const char* const port = std::getenv("MASTER_PORT");
  return address + ":" + (port != nullptr ? port : "");
}

}  // namespace

void JobLevelClient::start(const std::string& socket_name) {
  std::atomic<bool>& started = per_process([] { return new std::atomic<bool>(false); });
  const std::string job = name_of_job();
  if (job.empty() || is_forked_child() || started.exchange(true)) return;
  const Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return;
  server.value()->loop().post([server = *server, socket_name, job] { new Client(*server, socket_name, job); });
}

uint32_t job_number() {
  static const uint32_t number = [] {
    const std::string job = settings::leveller_job();
    return static_cast<uint32_t>(std::hash<std::string>()(job.empty() ? std::to_string(getppid()) : job));
  }();
  return number;
}

}  // namespace theseus
