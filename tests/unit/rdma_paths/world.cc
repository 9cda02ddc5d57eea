#include "unit/rdma_paths/world.h"

#include <gtest/gtest.h>

#include <cstdlib>

#include "base/env.h"
#include "net_plugin/host_records.h"
#include "ranks/priority/coflow.h"
#include "transport/rail/egress.h"
#include "transport/verbs/service.h"

namespace theseus::simulated {
namespace {

#if defined(__SANITIZE_THREAD__) || defined(__SANITIZE_ADDRESS__)
constexpr int kSeedDivisor = 10;
#else
constexpr int kSeedDivisor = 1;
#endif
constexpr uint64_t kLongestSleepNs = 20'000'000;
constexpr int kJobLevels = 3;
constexpr std::array kFaultNames = {"half", "tenth",    "silent",  "mute", "deaf", "down",
                                    "dead", "flapping", "refuses", "late", "lags"};

std::string history;  // of this run
bool reported = false;
Dma plain_dma;

// What lasts as long as the process must exist before the first run, so that all runs are alike.
void start_process() {
  setenv("THESEUS_IB_CLASSES", "0,32,64,96,128,160", 1);
  reload_settings();
  for (int end = 0; end < 2 * (1 + kMostNics); ++end) World::address_of(end % 2, end / 2);
  (void)verbs::Service::get().value();
  (void)nccl_net::records_of(0, 0);
  (void)Egress::for_this_host();
  Kernel::get().start_anew(0);
}

}  // namespace

bool has_problem() { return reported; }

void report(const std::string& problem) {
  if (!std::exchange(reported, true)) ADD_FAILURE() << problem << ", after:\n" << history;
}

void for_seeds(const std::function<void(uint64_t)>& run, int count) {
  const char* const seeds = std::getenv("THESEUS_TEST_SEEDS");
  const std::string range = seeds == nullptr ? "1-" + std::to_string(count / kSeedDivisor) : seeds;
  const uint64_t last = std::stoull(range.substr(range.find('-') + 1));
  for (uint64_t seed = std::stoull(range); seed <= last && !::testing::Test::HasFailure(); ++seed) {
    SCOPED_TRACE("THESEUS_TEST_SEEDS=" + std::to_string(seed));
    run(seed);
  }
}

ProcessServer& World::server() {
  static ProcessServer* const started = [] {
    ProcessServer* const made = ProcessServer::get().value();
    Kernel::get().run(0);  // from its first turn on, the loop takes this thread for its own
    return made;
  }();
  return *started;
}

Address World::address_of(int host, int network) {
  const sockaddr_in address = ip_of(host, network).to_sockaddr();
  return server().listen_at(Address::from_sockaddr(reinterpret_cast<const sockaddr*>(&address))).value();
}

World::World(uint64_t seed) : random_(seed) {
  static bool started = false;
  if (!std::exchange(started, true)) start_process();
  history.clear();
  reported = false;
  began_ = kernel.now();
  idle_sockets_ = kernel.open_sockets();
  idle_objects_ = fabric.objects();
  if (idle_objects_ == fabric.nics.size()) fabric.start_anew();
  kernel.latency = 5e-5;
  fabric.latency_ns = 2'000;
  fabric.firmware_seconds = 1e-3;
  fabric.nics_per_switch = 1;
  fabric.dma = &plain_dma;
  set_job_level(0, kJobLevels);
}

World::~World() {
  fabric.dma = &plain_dma;
  fabric.lockable_bytes = kernel.most_sockets = SIZE_MAX;
  mend();
  const auto is_clean = [this] { return fabric.objects() == idle_objects_ && kernel.open_sockets() == idle_sockets_; };
  kernel.run(100, is_clean);
  kernel.start_anew(0);
  require(fabric.objects() == idle_objects_, "domains, keys or queues are left");
  require(kernel.open_sockets() == idle_sockets_, "sockets are left open");
  for (const std::string& name : set_names_) unsetenv(name.c_str());
}

void World::draw_hardware() {
  nics = one_of({1, 2, 2, 2, 2, 3, 4, 8});
  poll_ns = one_of<uint64_t>({5'000, 20'000, 20'000, 40'000});
  kernel.latency = one_of({1e-5, 1e-4, 5e-3});
  fabric.latency_ns = one_of<uint64_t>({1'000, 2'000, 6'000});
  fabric.firmware_seconds = one_of({1e-4, 1e-4, 1e-3, 1e-3, 2e-2, 0.4});
  fabric.purges_completions = !one_in(3);
  fabric.nics_per_switch = one_of({1, 1, 1, 2});
  for (Nic& nic : fabric.nics) nic.ece_options = static_cast<uint32_t>(draw(4));
  note(std::to_string(nics) + " NICs, " + std::to_string(fabric.nics_per_switch) + " a switch; polls every " +
       std::to_string(poll_ns) + " ns; firmware takes " + std::to_string(fabric.firmware_seconds) + " s");
}

void World::set(const std::map<std::string, std::string>& settings) {
  std::string all;
  for (const auto& [name, value] : settings) {
    if (value.empty()) continue;
    setenv(name.c_str(), value.c_str(), 1);
    set_names_.push_back(name);
    all.append(name).append("=").append(value).append(" ");
  }
  reload_settings();
  note(all);
}

void World::note(const std::string& event) {
  history += std::to_string(static_cast<double>(kernel.now() - began_) / 1e9) + " s: " + event + "\n";
}

// A real thread spins. Turns that could find nothing are left out, except for the last before an event.
void World::run(Job& job, double seconds) {
  const uint64_t end = kernel.now() + static_cast<uint64_t>(seconds * 1e9);
  for (uint64_t moved_at = kernel.now(); kernel.now() < end && !reported;) {
    for (const int host : {0, 1}) {
      if (kernel.now() >= paused_until_[host] && job.poll(host)) moved_at = kernel.now();
    }
    if (job.is_idle()) return;
    const uint64_t now = kernel.now(), due = fabric.due();
    const uint64_t backoff = std::min((now - moved_at) / 2, kLongestSleepNs);
    kernel.sleep_until(std::max(now + poll_ns, std::min(due - poll_ns, now + backoff)),
                       [this, due] { return fabric.due() < due; });
  }
}

double World::finish(Job& job, double limit) {
  const uint64_t start = kernel.now();
  run(job, limit);
  require(job.is_idle(), "the job hangs");
  note("the job is idle");
  return static_cast<double>(kernel.now() - start) / 1e9;
}

void World::after(double seconds, std::function<void()> event) {
  kernel.after(seconds, [this, mends = mends_, event = std::move(event)] {
    if (mends == mends_) event();
  });
}

void World::sometime(double seconds, std::function<void()> event) {
  after(seconds * draw(1000) / 1000, std::move(event));
}

void World::apply(Nic& nic, Fault fault, int change) {
  switch (fault) {
    case Fault::Half: nic.speed = change > 0 ? 0.5 : 1; break;
    case Fault::Tenth: nic.speed = change > 0 ? 0.1 : 1; break;
    case Fault::Silent: nic.deaf += change; [[fallthrough]];
    case Fault::Mute: nic.mute += change; break;
    case Fault::Deaf: nic.deaf += change; break;
    case Fault::Dead: nic.no_loopback += change; [[fallthrough]];
    case Fault::Down:
      nic.down += change;
      fabric.raise(nic.event_fd);
      break;
    case Fault::Flapping:
      if (change > 0) flap(nic, one_of({2e-4, 0.03, 0.15}), 5);
      break;
    case Fault::Refuses: nic.refuses += change; break;
    case Fault::Late: nic.late += change; break;
    case Fault::Lags: nic.lags += change; break;
  }
}

void World::flap(Nic& nic, double period, int times) {
  inflict(nic, one_of({Fault::Down, Fault::Dead}), period / 2);
  if (times > 1) after(period, [this, &nic, period, times] { flap(nic, period, times - 1); });
}

void World::inflict(Nic& nic, Fault fault, double seconds) {
  note(std::string(nic.name) + " " + kFaultNames[static_cast<size_t>(fault)] + " for " + std::to_string(seconds));
  apply(nic, fault, 1);
  after(seconds, [this, &nic, fault] { apply(nic, fault, -1); });
}

void World::fail_a_pair() {
  std::vector<Pair*> alive;
  for (const std::shared_ptr<Pair>& pair : fabric.pairs) {
    if (pair->state < IBV_QPS_ERR) alive.push_back(pair.get());
  }
  if (!alive.empty()) fail(*alive[draw(static_cast<int>(alive.size()))]);
}

void World::fail(Pair& pair) {
  note("queue pair " + std::to_string(pair.qp.qp_num) + " of " + pair.nic().name + " fails");
  fabric.fail(pair, IBV_WC_WR_FLUSH_ERR);
}

void World::interrupt_a_transfer() {
  std::vector<Pair*> busy;
  for (const std::shared_ptr<Pair>& pair : fabric.pairs) {
    if (pair->state == IBV_QPS_RTS && !pair->requests.empty()) busy.push_back(pair.get());
  }
  if (busy.empty()) return;
  Pair& pair = *busy[draw(static_cast<int>(busy.size()))]->peer;
  inflict(pair.nic(), one_of({Fault::Mute, Fault::Mute, Fault::Deaf, Fault::Lags}), 1e-4);
  after(1e-4, [this, &pair] { fail(pair); });
}

void World::disturb_fabric() {
  if (one_in(6)) return interrupt_a_transfer();
  if (one_in(3)) return fail_a_pair();
  Nic& nic = draw_nic();
  const auto fault = static_cast<Fault>(draw(std::ssize(kFaultNames)));
  inflict(nic, fault, one_of({1e-4, 2e-3, 0.1, 0.8}));
  if (fault == Fault::Lags) sometime(1e-4, [this] { fail_a_pair(); });  // with completions still to come
}

void World::disturb_hosts() {
  const int host = draw(2), kind = draw(4);
  const double seconds = one_of({1e-3, 0.06, 0.7});
  if (kind == 0) {
    note("the control connections are reset");
    for (const std::shared_ptr<Tcp>& end : kernel.connections(1)) {
      if (end->ip.host() == host) Kernel::reset(*end);
    }
  } else if (kind == 1) {
    note("the control network loses packets for " + std::to_string(seconds));
    kernel.mute.insert(ip_of(host));
    after(seconds, [this, host] { kernel.mute.erase(ip_of(host)); });
  } else if (kind == 2) {
    pause_polling(host, seconds);
  } else {
    note("the job's class changes");
    set_job_level(draw(kJobLevels), kJobLevels);
  }
}

void World::pause_polling(int host, double seconds) {
  note("host " + std::to_string(host) + " does not poll for " + std::to_string(seconds));
  paused_until_[host] = kernel.now() + static_cast<uint64_t>(seconds * 1e9);
}

void World::cut_control_network() {
  note("the control network is cut");
  kernel.mute = {ip_of(0), ip_of(1)};
}

void World::mend() {
  note("all is mended");
  ++mends_;
  fabric.mend();
  kernel.mute.clear();
  kernel.refuses = false;
  paused_until_ = {};
}

}  // namespace theseus::simulated
