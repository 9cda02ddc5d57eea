// Inside of Communicator. Private to csrc/runtime.
#pragma once

#include <algorithm>
#include <atomic>
#include <deque>
#include <functional>
#include <map>
#include <mutex>
#include <optional>
#include <shared_mutex>
#include <thread>

#include "adapt/adaptation.h"
#include "adapt/rank_report.h"
#include "base/clock.h"
#include "base/os/owned_mutex.h"
#include "drivers/cuda/real/real.h"
#include "executor/host/shared_execution.h"
#include "executor/host/transfer.h"
#include "net/control/control_plane.h"
#include "observe/counters.h"
#include "observe/trace.h"
#include "observe/tte.h"
#include "runtime/communicator.h"
#include "runtime/executors/call_history.h"
#include "runtime/executors/device_rank.h"
#include "runtime/executors/device_watch.h"
#include "runtime/plans/plan_cache.h"
#include "runtime/priority/coflow.h"
#include "runtime/progress_thread.h"
#include "runtime/ranks/links.h"
#include "runtime/ranks/peer_monitor.h"
#include "runtime/resolved_op.h"

namespace theseus {

enum class Phase : int { Joining, Ready, Finalized };

// A collective ready to run: arguments checked, plan selected, id given.
struct Request {
  const KnownPlan* plan = nullptr;  // null: nothing to do
  HostResources held = {};          // nothing where the buffers are a GPU's
  Binding binding;
  ResolvedOp op;
  size_t input_bytes = 0;  // of this rank's buffers
  size_t output_bytes = 0;
  bool try_shared = false;  // see SharedExecution
  size_t padded_count = 0;  // not 0: see Staging
  void* stream = nullptr;   // see CollectiveCall
  uint64_t begun_ns = 0;    // where a trace is kept

  size_t bytes() const { return std::max(input_bytes, output_bytes); }
};

// With what keeps its resources until it is complete; given back under `running`.
struct PreparedRequest {
  Request request;
  ResourceTree::Lease lease;
};

struct Communicator::Impl {
  explicit Impl(Communicator* owner) : self(owner) {}
  // The watch thread may hold the adaptation a moment longer than its links live.
  ~Impl() {
    device_watch.reset();
    const std::lock_guard alone(naming);
    if (report != nullptr) report->stop();
    if (adaptation != nullptr) adaptation->close();
    if (control_plane != nullptr) control_plane->close();  // from here on nobody reports a failure
    if (departures != nullptr) departures->listen(nullptr);
    // What requests hold goes back before the plans do.
    if (device != nullptr) device->close();
    monitor.reset();
  }

  Communicator* self;
  CommId id;
  std::vector<Peer> peers;
  Topology topology;
  std::unique_ptr<Links> links;                 // null with one rank
  std::unique_ptr<Links> side_links;            // null unless CommConfig::side_links
  std::unique_ptr<ControlPlane> control_plane;  // null with one rank
  std::shared_ptr<Departures> departures;       // the control plane's
  std::unique_ptr<PeerMonitor> monitor;         // null with one rank
  std::shared_ptr<Adaptation> adaptation;       // null where schedules do not change (THESEUS_ADAPT, one rank)
  std::shared_ptr<RankReport> report;           // null where no agent is to be told
  int ordinal = -1;                             // of the GPU that buffers are on; -1: host memory
  std::unique_ptr<DeviceRank> device;           // null: host memory
  bool forwards = false;                        // to the real NCCL, all of it (THESEUS_NET)
  std::atomic<DeviceRank*> abortable{nullptr};  // the same, for whoever reports a failure
  std::unique_ptr<DeviceWatch> device_watch;    // null on host memory, and with one rank
  CallHistory history;                          // empty on host memory, where messages bear their signatures
  const cuda::ProgramsGpus programs_gpus;       // whose memory is refused, on the host
  std::unique_ptr<PlanCache> plans;
  std::unique_ptr<SharedExecution> shared;  // null unless all ranks share one host

  OwnedMutex running;  // held by whoever runs requests of this communicator
  std::atomic<Phase> phase{Phase::Joining};
  std::atomic<bool> introduced{false};  // the rendezvous is over
  std::atomic<bool> aborted{false};
  std::atomic<bool> failed{false};
  std::atomic<bool> revoked{false};       // by this rank
  std::atomic<bool> someone_left{false};  // `departures` is not empty
  std::atomic<bool> outcome_due{false};   // a call has returned before its end: see check_lost_ranks()
  mutable std::mutex failure_mutex;
  Status failure;
  // Shared by threads that wait for a mismatch to be named, so that an abort meanwhile frees nothing under them.
  std::shared_mutex naming;

  std::atomic<uint64_t> next_request{1};  // written by whoever holds `running`, read by the monitor as well
  uint32_t take_request_id() {
    const uint64_t request = next_request.load(std::memory_order_relaxed);
    next_request.store(request + 1, std::memory_order_relaxed);  // no locked instruction
    return static_cast<uint32_t>(request);
  }
  // The request id before which adapt() is to be called; by whoever holds `running`.
  uint64_t next_event = UINT64_MAX;
  int splits = 0;
  int shrinks = 0;
  std::mutex grow_mutex;
  std::optional<UniqueId> grow_id;  // made by create_grow_id(), and not used yet
  std::atomic<double> timeout{0};
  int spins = 0;                              // looks before the first yield
  bool crowded = false;                       // more local ranks than cores
  std::unique_ptr<TteRecorder> tte;           // null: nobody asks; by whoever holds `running`
  bool timed = false;                         // `tte`, or `report`, waits for the first instruction; likewise
  std::unique_ptr<Trace> trace;               // null: THESEUS_TRACE is empty; by whoever holds `running`
  RequestCounters counters;                   // by whoever holds `running`
  const SignatureTag* running_tag = nullptr;  // of the collective under way; by whoever holds `running`

  std::atomic<CoflowType> coflow_type{CoflowType::None};  // see Communicator::bind_coflow
  Ranking ranking;                                        // of requests, as of the last one
  Urgency urgency;                                        // what `links` were told last; by whoever holds `running`

  std::mutex ops_mutex;
  struct PremulSum {
    DataType type;
    uint8_t scalar[8];
    const void* scalar_at;  // see ResolvedOp
  };
  std::map<int, PremulSum> ops;
  int next_op = 5;

  ProgressThread progress;

  // --- life (init.cc)
  Deadline join_deadline() const;
  Status join(const UniqueId& unique_id);
  // The next four are in derive.cc. The caller of gather_over() holds the parent's `running`.
  Result<std::vector<std::string>> gather_over(Communicator::Impl& parent, const std::string& blob,
                                               const Deadline& deadline);
  Status join_grow(Communicator::Impl& parent, const std::optional<UniqueId>& passed,
                   const std::optional<UniqueId>& created);
  Status join_split(Communicator::Impl& parent, int color, int key);
  Status join_shrink(const Communicator::Impl& parent, const std::vector<int>& survivors, int generation);
  // `members`: their ranks in the parent, whose `departures` may be null.
  Status meet_members(const UniqueId& unique_id, const Deadline& deadline, const std::shared_ptr<Departures>& of_parent,
                      const std::vector<int>& members);
  Status meet(const UniqueId& unique_id, const Deadline& deadline);
  Status open_device();
  Status become_ready();
  Status leave(const char* how);
  Status flush_before_leaving();

  // --- calls on the progress thread (communicator.cc); an interrupt fails the communicator
  Status conclude(Work& work);  // waits for it; InProgress on a non-blocking communicator
  Status drain();               // waits for all

  // --- the control plane (exchange.cc); the caller holds `running`
  Result<std::vector<std::string>> exchange(const std::string& blob, const Deadline& deadline);

  // --- ranks that leave (endings.cc)
  Status watch_peers();        // once the control plane is there
  void tolerate_departures();  // once the links are, before this rank says that it is ready
  Departure own_departure(Departure::Kind kind, const std::string& how) const;
  void announce_departure(const Departure& departure);  // the first one counts
  void announce_exit(int status);
  // Fail the communicator on this rank alone, and return the failure. Ranks that wait for this one get `message`.
  Status stop(const std::string& message, const Status& status);
  Status stop_for(const Departure& cause);
  Status interrupt();
  // fail(), and close the links: for a request that ends unfinished. The caller holds `running`.
  Status abandon(const Status& status);
  void close_links() {
    const std::lock_guard lock(running);
    if (phase.load() != Phase::Joining && links != nullptr) links->close();
  }
  // The next four only where `someone_left`.
  Departures::Entry main_departure() const;  // the first abnormal one, else the first
  bool lacks_a_rank(const RequestSignature& request) const;
  // Stops this rank where a blocked request waits for what will never come.
  Status check_awaited(const std::function<void(Awaited&)>& list_awaited, uint64_t waited_ns);
  // Stops it where a call's data is for a rank that has left. The caller holds `running`.
  Status check_receivers(const CollectiveCall& call);
  Status check_receiver(int peer);
  struct AgreementWait {
    uint64_t since_ns = now_ns();
    bool overdue = false;
  };
  std::optional<Departures::Entry> blocks_agreement(AgreementWait& wait) const;
  Status check_lost_ranks();  // see Communicator::async_error

  // --- failure (failure.cc)
  void set_failure(const Status& status);  // first one wins
  Status fail(const Status& status);       // set_failure, and tell the other ranks; returns the failure
  Status failure_status() const;
  Status usable() const;     // ok, or why no request may start
  bool is_revoked() const;   // by any rank
  Status derivable() const;  // usable(), or revoked: may be split and shrunk
  Status check_device();     // what kernels found wrong; ok on the host
  Status check_alive();      // slow path of waiting: failures, aborts, interrupts
  Status check_timeout(uint64_t waited_ns, const char* awaited = "end") const;
  // So that ranks that wait for ever in different calls find out. Null: this one waits no longer.
  void report_waiting(const SignatureTag* tag);

  // --- requests (request.cc)
  Result<ResolvedOp> check(const CollectiveCall& call);  // arguments; captures the reduction
  Status check_buffer(const char* name, const void* pointer) const;
  Result<ResolvedOp> resolve(int op, DataType type);
  Result<PreparedRequest> prepare(const CollectiveCall& call, const ResolvedOp& op);
  Request bind(const CollectiveCall& call, const PlanCache::Selection& selection);
  Status run(const CollectiveCall& call);
  Status run(const CollectiveCall& call, const ResolvedOp& op);
  Status execute(Request& request);
  // What was prepared, on the host to its end; on a GPU until it is queued.
  Status perform(PreparedRequest& prepared);
  Status launch(PreparedRequest& prepared);
  Status wait_for_device();
  void complete(Request& request);
  Status run_barrier();
  void note(TteEvent event) {
    if (tte != nullptr) tte->note(event);
  }
  Status adapt();   // what is due before the next request: an agreement, or a sample of its time to execution
  Status arrive();  // see Adaptation::arrive
  void first_instruction(const Request& request);

  // --- urgency (coflow.cc)
  CoflowTag tag_of_call() const;  // of a call that this thread makes now
  void announce(const CoflowTag& tag);
  // Before a request's first message. The caller holds `running`, on the thread that called or with its tag.
  void announce_call() {
    if (priorities_in_use()) [[unlikely]]
      announce(tag_of_call());
  }

  // --- plans from outside (load_plan.cc); the caller holds `running`
  Result<LoadedPlan> load_plan(const std::string& file);
  Status take_part(const std::string& file, LoadedPlan& description, Plan& plan);

  // --- point-to-point (p2p.cc)
  struct PointToPoint {
    bool sends;
    void* data;
    size_t bytes;
    size_t count;
    DataType type;
    int peer;
    void* stream;  // see CollectiveCall
  };
  Status check_point_to_point(const PointToPoint& operation) const;
  Status run_point_to_point(const PointToPoint& operation);
  Status check_all_to_all_v(const AllToAllVCall& call) const;
  Status run_all_to_all_v(const AllToAllVCall& call);
};

// The way in for the runtime's own files.
class CommunicatorAccess {
 public:
  static Communicator::Impl& impl(Communicator& communicator) { return *communicator.impl_; }
  // A live handle, still to join.
  static Communicator* make(int ranks, int rank, const CommConfig& config);
  static void set_shape(Communicator& communicator, int ranks, int rank);
  // Takes the handle back: false where it was not live. remove() also deletes.
  static bool forget(Communicator* communicator);
  static void remove(Communicator* communicator);
};

}  // namespace theseus
