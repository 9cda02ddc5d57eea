// One run of a simulation of two hosts: its seed, its settings, its faults, and the threads that poll.
#pragma once

#include <algorithm>
#include <functional>
#include <map>
#include <random>
#include <string>

#include "bootstrap/process_server.h"
#include "unit/rdma_paths/fabric.h"

namespace theseus::simulated {

// Calls `run` for the seeds of THESEUS_TEST_SEEDS=FIRST-LAST, or for the first `count`, until one fails. A
// sanitizer gets a tenth of those.
void for_seeds(const std::function<void(uint64_t)>& run, int count = 400);
// Whether report() was called in this run.
bool has_problem();

// The user of a data path, on both hosts.
class Job {
 public:
  virtual ~Job() = default;
  // One turn of a host's polling thread. True if a message has begun or ended.
  virtual bool poll(int host) = 0;
  // Nothing is left to do, or what is left has failed.
  virtual bool is_idle() const = 0;
};

class World {
 public:
  enum class Fault { Half, Tenth, Silent, Mute, Deaf, Down, Dead, Flapping, Refuses, Late, Lags };

  explicit World(uint64_t seed);
  // Checks that nothing has leaked.
  ~World();
  World(const World&) = delete;
  World& operator=(const World&) = delete;

  static ProcessServer& server();
  // Over TCP, NIC n has the network n + 1. The control network is 0.
  static Ip ip_of(int host, int network = 0) { return {network, 1, host == 0}; }
  static Address address_of(int host, int network = 0);

  int draw(int count) { return static_cast<int>(random_() % static_cast<uint64_t>(count)); }
  bool one_in(int count) { return draw(count) == 0; }
  template <class Value>
  Value one_of(std::initializer_list<Value> values) {
    return values.begin()[draw(static_cast<int>(values.size()))];
  }
  Nic& draw_nic() {
    const int host = draw(2);
    return fabric.nic(host, draw(nics));
  }
  // Latencies, kinds of NIC and the speed of the polling threads. Otherwise they are those of a good cluster.
  void draw_hardware();
  // For this run.
  void set(const std::map<std::string, std::string>& settings);
  // For the report of a problem.
  void note(const std::string& event);

  // Polls until the job is idle, and returns the seconds that it took. More than `limit` is a hang. By default, that is
  // before a NIC with NCCL's settings gives up.
  double finish(Job& job, double limit = 25);
  // The same for at most this time.
  void run(Job& job, double seconds);
  // Nobody polls.
  void pause(double seconds) { kernel.run(seconds); }

  // It lasts for `seconds`, or until mend().
  void inflict(Nic& nic, Fault fault, double seconds = 1e6);
  // These two draw an event that passes by itself. The first leaves the RDMA network alone.
  void disturb_hosts();
  void disturb_fabric();
  // Fails a queue pair whose peer has data under way, after a short fault of its NIC.
  void interrupt_a_transfer();
  // Unless mend() comes first.
  void after(double seconds, std::function<void()> event);
  // Within `seconds`, unless mend() comes first.
  void sometime(double seconds, std::function<void()> event);
  void pause_polling(int host, double seconds);
  void cut_control_network();
  void mend();

  Kernel& kernel = Kernel::get();
  Fabric& fabric = Fabric::get();
  int nics = 2;              // of a host
  uint64_t poll_ns = 2'000;  // between two turns of a polling thread

 private:
  void apply(Nic& nic, Fault fault, int change);
  void flap(Nic& nic, double period, int times);
  void fail_a_pair();
  void fail(Pair& pair);

  std::mt19937_64 random_;
  std::vector<std::string> set_names_;
  std::array<uint64_t, 2> paused_until_ = {};
  int mends_ = 0;
  uint64_t began_ = 0;
  size_t idle_sockets_ = 0;
  size_t idle_objects_ = 0;
};

}  // namespace theseus::simulated
