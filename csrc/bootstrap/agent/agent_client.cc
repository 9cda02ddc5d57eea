#include "bootstrap/agent/agent_client.h"

#include <fcntl.h>
#include <sys/epoll.h>
#include <unistd.h>

#include <algorithm>
#include <deque>
#include <map>
#include <mutex>
#include <optional>
#include <utility>
#include <vector>

#include "base/clock.h"
#include "base/log.h"
#include "base/notice.h"
#include "base/os/fork.h"
#include "base/os/per_process.h"
#include "base/random.h"
#include "base/wire.h"
#include "bootstrap/agent/agent_absence.h"
#include "bootstrap/agent/agent_frames.h"
#include "bootstrap/agent/agent_start.h"
#include "bootstrap/process_server.h"

namespace theseus {
namespace {

constexpr uint32_t kVersion = 2;
enum Kind : uint32_t {
  kHello = 1,
  kWelcome = 2,
  kMembers = 3,
  kAppend = 4,
  kResult = 5,
  kReport = 8,
  kFolder = 9,
  kStanding = 10,
  kTrouble = 11,
  kKeptLog = 12,
  kCallPage = 13,
  kFormerLog = 14,
  kNews = 15,
  kDiagnosis = 16,
  kConnected = 17
};
constexpr uint32_t kRankRole = 0;
constexpr size_t kListsKept = 16;

constexpr double kTickSeconds = 0.1;
constexpr double kRestartSeconds = 2;  // after an agent died
constexpr double kClaimSeconds = 3;    // an agent that was started listens by then, as a rule
constexpr double kShortestPause = 5;   // between two starts of this process; doubles while they come to nothing
constexpr double kLongestPause = 60;
constexpr double kAnswerSeconds = 10;  // a little longer than an agent takes to find out that it has no quorum
constexpr double kNoAgentSeconds = 5;
constexpr double kStartUpSeconds = 30;  // for agents to start, meet and begin a log, on a busy machine

uint64_t after(double seconds) { return now_ns() + static_cast<uint64_t>(seconds * 1e9); }
double jitter(double seconds) { return seconds * static_cast<double>(random_u64() % 1000) / 1000; }

}  // namespace

struct AgentClient::Impl {
  struct Pending {
    std::string payload;
    Fd body;
    std::function<void(Status)> done;
    uint64_t give_up_ns = 0;   // without an answer
    uint64_t no_agent_ns = 0;  // without an agent
  };

  // Read by other threads, under the mutex.
  mutable std::mutex mutex;
  bool started = false;
  bool connected = false;
  uint64_t log_id = 0;
  Contact contact;
  std::string folder;
  Fd open_folder;  // the same folder, for a rank in a container that does not see the agent's files
  Fd log;
  uint64_t log_generation = 0;
  Trouble trouble;
  std::string diagnosis;

  // The watch thread's own.
  EventLoop* loop = nullptr;
  std::string job, host, command;
  Fd flow_page;
  Fd call_page;
  Fd former_log;  // under another job name, with the folder of its plans
  std::string former_folder;
  const uint64_t nonce = random_u64();  // makes this process's tickets unique
  std::optional<AgentSocket> socket;
  bool waits_to_write = false;
  std::vector<std::function<void()>> on_log;
  std::map<uint64_t, Pending> pending;  // by ticket
  uint64_t next_ticket = 1;
  std::deque<std::string> lists;  // the last ones of set_members(), which a lost agent may not have merged
  uint64_t start_after_ns = 0;
  double pause = kShortestPause;
  Fd claim;
  uint64_t claim_ends_ns = 0;
  int starting_pid = -1;
  uint64_t welcome_deadline_ns = 0;  // an agent that accepts but sends no welcome is stuck
  std::string standing;              // the payload
  bool standing_is_new = false;
  std::string connected_hosts;  // the payload
  AgentErrors errors;
  bool awaits_own_agent = false;  // no welcome has come since this process started an agent
  uint64_t started_up_ns = 0;     // until then appends wait for the job's first log
  uint64_t absent_ns = 0;         // from then on the agent counts as missing; 0: it is there
  std::string why_absent;
  AgentAbsence absence;

  void expect_agent(double seconds, std::string why_not);
  void watch_absence();
  void take_trouble(const AgentFrame& frame);
  void begin();
  void change_job(const std::string& name);
  void tick();
  void try_connect();
  void start_one();
  void ready(uint32_t events);
  void flush();
  void lose(const std::string& why);
  void take(AgentFrame frame);
  void welcome(AgentFrame frame);
  void result(const AgentFrame& frame);
  void send(uint32_t kind, const std::string& payload, int descriptor = -1);
  void expire();
};

void AgentClient::Impl::begin() {
  start_after_ns = after(jitter(kTickSeconds));
  started_up_ns = after(kStartUpSeconds);
  expect_agent(kStartUpSeconds, command.empty() ? "no agent runs, and THESEUS_AGENT names no command to start one"
                                                : "the agent does not answer");
  loop->add_timer(kTickSeconds, [this] { tick(); });
  tick();
}

void AgentClient::Impl::change_job(const std::string& name) {
  if (job.empty() || name == job) return;
  if (socket.has_value()) lose("the job goes on as " + name);
  job = name;
  lists.clear();
  standing.clear();
  claim.reset();
  absence.end();
  absent_ns = 0;
  pause = kShortestPause;
  awaits_own_agent = false;
  start_after_ns = 0;
  started_up_ns = after(kStartUpSeconds);
  expect_agent(kStartUpSeconds, "the agent does not answer");
  const std::lock_guard lock(mutex);
  if (log.valid()) {
    former_log = std::move(log);
    former_folder = folder;
  }
  log_id = 0;
  contact = {};
}

void AgentClient::Impl::tick() {
  const uint64_t now = now_ns();
  if (starting_pid > 0 && reap_agent_start(starting_pid)) starting_pid = -1;
  if (claim.valid() && now >= claim_ends_ns) claim.reset();
  if (!socket.has_value()) {
    try_connect();
  } else if (welcome_deadline_ns != 0 && now >= welcome_deadline_ns) {
    lose("does not answer");
  }
  if (std::exchange(standing_is_new, false)) send(kStanding, standing);
  watch_absence();
  expire();
}

// An earlier deadline stays.
void AgentClient::Impl::expect_agent(double seconds, std::string why_not) {
  absent_ns = absent_ns == 0 ? after(seconds) : std::min(absent_ns, after(seconds));
  why_absent = std::move(why_not);
}

void AgentClient::Impl::watch_absence() {
  if (errors.read() && awaits_own_agent) {
    // Not at once: the command may have left the agent to a service manager, or lost the race against another one.
    const std::string line = errors.last_line();
    expect_agent(kClaimSeconds, "the agent cannot start: " + (line.empty() ? "'" + command + "' has ended" : line));
  }
  if (absent_ns == 0 || now_ns() < absent_ns) return;
  if (socket.has_value() && !absence.is_told()) return;  // an agent listens, and its welcome may only be late
  absence.answer(job, host, why_absent);
  const std::lock_guard lock(mutex);
  trouble.lost = why_absent;
}

void AgentClient::Impl::take_trouble(const AgentFrame& frame) {
  WireReader in(frame.payload);
  Trouble told;
  told.lost = in.text();
  told.warning = in.text();
  if (!in.at_end()) return lose("it sent a malformed frame");
  const std::lock_guard lock(mutex);
  trouble = std::move(told);
}

void AgentClient::Impl::try_connect() {
  auto opened = AgentSocket::connect(agent_socket_name(job, host));
  if (!opened.ok()) return start_one();
  socket = std::move(opened).value();
  welcome_deadline_ns = after(kAnswerSeconds);
  waits_to_write = false;
  loop->watch(socket->fd(), EPOLLIN, [this](uint32_t events) { ready(events); });
  WireWriter hello;
  hello.number(kVersion).number(static_cast<uint32_t>(getpid())).number(kRankRole).number(nonce).text(job).text(host);
  send(kHello, hello.take(), flow_page.get());
  if (call_page.valid()) send(kCallPage, WireWriter().number(uint32_t{kDiagnosis}).take(), call_page.get());
  if (former_log.valid()) send(kFormerLog, WireWriter().text(former_folder).take(), former_log.get());
  if (log.valid()) send(kKeptLog, "", log.get());  // only this thread changes it
  if (!standing.empty()) send(kStanding, standing);
  if (!connected_hosts.empty()) send(kConnected, connected_hosts);
  if (!contact.members.empty()) send(kMembers, contact.members);
  for (const std::string& list : lists) send(kMembers, list);
  for (const auto& [ticket, each] : pending) send(kAppend, each.payload, each.body.get());
}

void AgentClient::Impl::start_one() {
  const uint64_t now = now_ns();
  if (command.empty() || starting_pid > 0 || now < start_after_ns) return;
  claim = claim_agent_start(job, host);
  if (!claim.valid()) return;  // another process of this host does it
  claim_ends_ns = after(kClaimSeconds);
  start_after_ns = after(pause + jitter(pause));
  pause = std::min(2 * pause, kLongestPause);
  awaits_own_agent = true;
  const auto pid = start_agent(command, job, host, errors.open().get());
  if (pid.ok()) {
    starting_pid = pid.value();
    THESEUS_INFO(kLogInit, "started the agent of job %s on host %s", job.c_str(), host.c_str());
  } else {
    awaits_own_agent = false;
    expect_agent(kClaimSeconds, pid.status().message());
  }
}

void AgentClient::Impl::send(uint32_t kind, const std::string& payload, int descriptor) {
  if (!socket.has_value()) return;
  if (const Status status = socket->send(kind, payload, descriptor); !status.ok()) return lose(status.message());
  flush();
}

void AgentClient::Impl::flush() {
  if (const Status status = socket->flush(); !status.ok()) return lose(status.message());
  if (socket->wants_to_write() == waits_to_write) return;
  waits_to_write = !waits_to_write;
  loop->change(socket->fd(), waits_to_write ? EPOLLIN | EPOLLOUT : EPOLLIN);
}

void AgentClient::Impl::ready(uint32_t events) {
  if (!socket.has_value()) return;
  if ((events & EPOLLOUT) != 0) flush();
  if (!socket.has_value() || (events & ~static_cast<uint32_t>(EPOLLOUT)) == 0) return;
  std::vector<AgentFrame> frames;
  const Status status = socket->receive(frames);
  for (AgentFrame& frame : frames) {
    if (socket.has_value()) take(std::move(frame));
  }
  if (!status.ok() && socket.has_value()) lose(status.message());
}

// Pending appends are kept for the next agent.
void AgentClient::Impl::lose(const std::string& why) {
  THESEUS_INFO(kLogInit, "lost the agent of job %s: %s", job.c_str(), why.c_str());
  loop->unwatch(socket->fd());
  socket.reset();
  welcome_deadline_ns = 0;
  if (absent_ns == 0) expect_agent(kStartUpSeconds, "the agent is lost, and no other has come: " + why);
  start_after_ns = std::max(start_after_ns, after(kRestartSeconds + jitter(0.5)));
  for (auto& [ticket, each] : pending) each.no_agent_ns = after(kNoAgentSeconds);
  const std::lock_guard lock(mutex);
  connected = false;
  diagnosis.clear();
}

void AgentClient::Impl::take(AgentFrame frame) {
  if (frame.kind == kWelcome) return welcome(std::move(frame));
  if (frame.kind == kResult) return result(frame);
  if (frame.kind == kTrouble) return take_trouble(frame);
  if (frame.kind == kNews) return tell_user(WireReader(frame.payload).text());
  if (frame.kind == kDiagnosis) {
    const std::lock_guard lock(mutex);
    diagnosis = WireReader(frame.payload).text();
    return;
  }
  if (frame.kind == kMembers) {
    const std::lock_guard lock(mutex);
    contact.members = std::move(frame.payload);
    return;
  }
  if (frame.kind == kFolder) {
    const std::lock_guard lock(mutex);
    open_folder = std::move(frame.descriptor);
    return;
  }
  lose("it sent a message of an unknown kind");
}

void AgentClient::Impl::welcome(AgentFrame frame) {
  WireReader in(frame.payload);
  const auto version = in.number<uint32_t>();
  const auto id = in.number<uint64_t>();
  std::string reached = in.text();
  const std::string its_job = in.text();
  const std::string its_host = in.text();
  std::string bodies = in.text();
  if (!in.at_end() || version != kVersion) return lose("it speaks another version");
  if (its_job != job || its_host != host) return lose("it is another job's");
  if ((id != 0) != frame.descriptor.valid()) return lose("its log did not come along");
  welcome_deadline_ns = 0;
  claim.reset();
  pause = kShortestPause;
  awaits_own_agent = false;
  absent_ns = 0;
  absence.end();
  former_log.reset();
  bool another = false;
  {
    const std::lock_guard lock(mutex);
    if (!connected) trouble = {};
    connected = true;
    another = id != log_id && id != 0;
    contact.job = job;
    contact.address = std::move(reached);
    folder = std::move(bodies);
    if (id != 0) {
      log_id = id;
      log = std::move(frame.descriptor);
      ++log_generation;
    }
  }
  if (!another) return;
  // The timeout of appends that waited for the job's first log starts now.
  for (auto& [ticket, each] : pending) each.give_up_ns = after(kAnswerSeconds);
  const auto callbacks = on_log;  // one may register another
  for (const auto& callback : callbacks) callback();
}

void AgentClient::Impl::result(const AgentFrame& frame) {
  WireReader in(frame.payload);
  const auto ticket = in.number<uint64_t>();
  const auto code = in.number<uint32_t>();
  const std::string sentence = in.text();
  if (!in.at_end() || code > static_cast<uint32_t>(Code::Timeout)) return lose("it sent a result that cannot be");
  const auto found = pending.find(ticket);
  if (found == pending.end()) return;
  const auto done = std::move(found->second.done);
  pending.erase(found);
  done(code == 0 ? Status() : Status(static_cast<Code>(code), sentence));
}

void AgentClient::Impl::expire() {
  const uint64_t now = now_ns();
  const bool is_absent = absent_ns != 0 && now >= absent_ns;
  if (!command.empty() && log_id == 0 && now < started_up_ns && !is_absent) return;
  std::vector<std::pair<std::function<void(Status)>, Status>> late;
  for (auto each = pending.begin(); each != pending.end();) {
    const bool no_agent = !socket.has_value() && now >= each->second.no_agent_ns;
    if (!no_agent && now < each->second.give_up_ns) {
      ++each;
      continue;
    }
    late.emplace_back(
        std::move(each->second.done),
        no_agent
            ? Status::system("job " + job + " has no agent on host " + host + ": " +
                             (is_absent ? why_absent : "set THESEUS_AGENT, or start one with 'theseus agent'"))
            : Status::timeout("the agent of job " + job + " did not answer in time; the record may yet be appended"));
    each = pending.erase(each);
  }
  for (auto& [done, status] : late) done(std::move(status));
}

AgentClient::AgentClient() : impl_(new Impl) {}

AgentClient& AgentClient::instance() {
  return per_process([] { return new AgentClient; });
}

void AgentClient::start(const std::string& job, const std::string& host, int flow_page_fd, int call_page_fd) {
  if (is_forked_child()) return;
  {
    const std::lock_guard lock(impl_->mutex);
    if (impl_->started) return;
    const auto server = ProcessServer::get();
    if (!server.ok()) {
      THESEUS_WARN(server.status().message());
      return;
    }
    impl_->started = true;
    impl_->loop = &server.value()->loop();
  }
  const auto copy = [](int fd) { return fd < 0 ? -1 : fcntl(fd, F_DUPFD_CLOEXEC, 0); };
  // At once on the watch thread, so that no change_job() comes in between.
  impl_->loop->run([&] {
    impl_->job = job;
    impl_->host = host;
    impl_->command = agent_command();
    impl_->flow_page = Fd(copy(flow_page_fd));
    impl_->call_page = Fd(copy(call_page_fd));
    impl_->begin();
  });
}

void AgentClient::change_job(const std::string& job) {
  const auto server = ProcessServer::get();
  if (server.ok()) server.value()->loop().post([impl = impl_, job] { impl->change_job(job); });
}

bool AgentClient::connected() const {
  const std::lock_guard lock(impl_->mutex);
  return impl_->connected;
}

uint64_t AgentClient::log_id() const {
  const std::lock_guard lock(impl_->mutex);
  return impl_->log_id;
}

uint64_t AgentClient::log_generation() const {
  const std::lock_guard lock(impl_->mutex);
  return impl_->log_generation;
}

AgentClient::Trouble AgentClient::trouble() const {
  const std::lock_guard lock(impl_->mutex);
  return impl_->trouble;
}

Status AgentClient::timeout(const std::string& message) const {
  const std::lock_guard lock(impl_->mutex);
  return Status::timeout(impl_->diagnosis.empty() ? message : message + "; diagnosis: " + impl_->diagnosis);
}

AgentClient::Contact AgentClient::contact() const {
  const std::lock_guard lock(impl_->mutex);
  return impl_->contact;
}

std::string AgentClient::body_folder() const {
  const std::lock_guard lock(impl_->mutex);
  return impl_->open_folder.valid() ? "/proc/self/fd/" + std::to_string(impl_->open_folder.get()) : impl_->folder;
}

std::unique_ptr<SharedLogReader> AgentClient::open_log() const {
  int descriptor = -1;
  {
    const std::lock_guard lock(impl_->mutex);
    if (is_forked_child() || !impl_->log.valid()) return nullptr;
    descriptor = fcntl(impl_->log.get(), F_DUPFD_CLOEXEC, 0);
  }
  auto reader = descriptor < 0 ? Result<std::unique_ptr<SharedLogReader>>(Status::system("no descriptors"))
                               : SharedLogReader::from_fd(Fd(descriptor));
  return reader.ok() ? std::move(reader).value() : nullptr;
}

void AgentClient::on_log(std::function<void()> callback) {
  const auto server = ProcessServer::get();
  if (!server.ok()) return;
  server.value()->loop().post([impl = impl_, callback = std::move(callback)] {
    impl->on_log.push_back(callback);
    uint64_t id;
    {
      const std::lock_guard lock(impl->mutex);
      id = impl->log_id;
    }
    if (id != 0) callback();
  });
}

void AgentClient::append(std::string record, Fd body, std::function<void(Status)> done) {
  const auto server = ProcessServer::get();
  if (!server.ok()) return done(server.status());
  auto shared_body = std::make_shared<Fd>(std::move(body));  // std::function copies
  server.value()->loop().post([impl = impl_, record = std::move(record), shared_body, done = std::move(done)] {
    const uint64_t ticket = impl->next_ticket++;
    Impl::Pending each;
    each.payload = WireWriter().number(ticket).text(record).take();
    each.body = std::move(*shared_body);
    each.done = done;
    each.give_up_ns = after(kAnswerSeconds);
    each.no_agent_ns = after(kNoAgentSeconds);
    const auto& placed = impl->pending.emplace(ticket, std::move(each)).first->second;
    impl->send(kAppend, placed.payload, placed.body.get());
  });
}

void AgentClient::set_members(std::string list) {
  const auto server = ProcessServer::get();
  if (!server.ok()) return;
  server.value()->loop().post([impl = impl_, list = std::move(list)] {
    if (impl->lists.size() == kListsKept) impl->lists.pop_front();
    impl->lists.push_back(list);
    impl->send(kMembers, list);
  });
}

void AgentClient::set_standing(std::string payload) {
  const auto server = ProcessServer::get();
  if (!server.ok()) return;
  server.value()->loop().post([impl = impl_, payload = std::move(payload)] {
    impl->standing = payload;
    impl->standing_is_new = true;
  });
}

void AgentClient::set_connected_hosts(std::string payload) {
  if (payload == impl_->connected_hosts) return;
  impl_->connected_hosts = std::move(payload);
  impl_->send(kConnected, impl_->connected_hosts);
}

void AgentClient::report(std::string payload) {
  const auto server = ProcessServer::get();
  if (!server.ok()) return;
  server.value()->loop().post([impl = impl_, payload = std::move(payload)] {
    const bool reads = impl->socket.has_value() && impl->welcome_deadline_ns == 0 && !impl->socket->wants_to_write();
    if (reads) impl->send(kReport, payload);
  });
}

}  // namespace theseus
