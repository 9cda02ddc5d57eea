#include "bootstrap/control/control_plane.h"

#include <algorithm>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <mutex>
#include <optional>
#include <utility>

#include "base/env.h"
#include "base/os/fork.h"
#include "base/os/interrupt.h"
#include "base/wire.h"
#include "bootstrap/control/hub.h"
#include "bootstrap/frame_session.h"
#include "bootstrap/process_server.h"

namespace theseus {
namespace {

constexpr size_t kMaxQueuedToHub = size_t{1} << 30;

size_t largest_frame(int ranks) { return 64 + static_cast<size_t>(ranks) * (kMaxGatherBlob + 4); }

}  // namespace

std::string own_rank_name(int rank) { return "rank " + std::to_string(rank) + " (" + process_label() + ")"; }

// One rank's end. Shared by its ControlPlane and the watch thread's callbacks; the mutex guards what both touch.
struct ControlPlane::Leaf : std::enable_shared_from_this<ControlPlane::Leaf> {
  using Table = std::vector<std::string>;

  // `own_hub`: of rank 0, whose process holds the hub; null elsewhere.
  Leaf(EventLoop& event_loop, int rank_, int ranks_, bool patient_, std::shared_ptr<ControlHub> own_hub)
      : loop(event_loop),
        rank(rank_),
        ranks(ranks_),
        departures(std::make_shared<Departures>(ranks_)),
        hub(std::move(own_hub)),
        patient(patient_) {}

  void start(ProcessServer& server, const Hello& hello, Socket socket, const std::vector<Address>& addresses);
  Status await_welcome(const Deadline& deadline);
  void finish_welcome(const Status& outcome);
  void send(uint32_t type, std::string payload);
  void on_frame(const Frame& frame);
  // False: the frame is malformed.
  bool dispatch(const Frame& frame);
  bool deliver_message(WireReader& reader);
  void on_end(FrameSession::End how, const std::string& why);
  void on_hub_lost(const Departure& departure);
  void give_up_on_hub(const std::string& what);
  void tick();
  // On the watch thread: records the failure, and wakes the threads that wait for one.
  void record(const Status& failure, bool revocation = false);
  // Under the mutex.
  void set_failure(const Status& status, bool revocation);
  Result<Table> gather(const std::string& blob, const Deadline& deadline, bool despite_failure,
                       Deadline withdrawal = Deadline::never());
  void finish_gather(uint64_t sequence, Result<Table> outcome);
  // Null: leaves without notice.
  void stop(const Departure* departure);

  EventLoop& loop;
  const int rank;
  const int ranks;
  const std::shared_ptr<Departures> departures;
  const std::shared_ptr<ControlHub> hub;
  const bool patient;

  std::mutex mutex;
  std::condition_variable changed;
  std::optional<Status> welcome;
  Status failure;
  bool revoked = false;
  uint64_t sequence = 0;                  // of the last gather
  std::optional<Result<Table>> gathered;  // its outcome
  std::vector<std::function<void(const Status&)>> callbacks;
  Progress slowest;
  bool left = false;

  std::atomic<bool> has_failed{false};
  std::atomic<bool> hub_lost{false};
  std::atomic<bool> fails_open{false};
  std::atomic<uint64_t> request{0};
  std::atomic<uint32_t> signature_hash{0};
  std::string description;  // of that request; guarded by the mutex

  // The watch thread alone touches what follows.
  std::shared_ptr<FrameSession> session;
  std::string hub_name;  // empty until the hub's welcome
  std::function<void(const std::string&)> on_calls;
  std::function<void(int, const std::string&)> on_message;
  std::optional<Departure> hub_exit;  // what rank 0 announced for the end of its process
  EventLoop::TimerId timer = 0;
};

void ControlPlane::Leaf::start(ProcessServer& server, const Hello& hello, Socket socket,
                               const std::vector<Address>& addresses) {
  const double timeout = settings::heartbeat_timeout();
  FrameSession::Options options;
  if (hub == nullptr) options.addresses = addresses;
  options.max_frame_bytes = largest_frame(ranks);
  options.max_kept_bytes = kMaxQueuedToHub;
  options.timeout = timeout;
  options.on_frame = [weak = weak_from_this()](const Frame& frame) {
    if (const auto leaf = weak.lock()) leaf->on_frame(frame);
  };
  options.on_end = [weak = weak_from_this()](FrameSession::End how, const std::string& why) {
    if (const auto leaf = weak.lock()) leaf->on_end(how, why);
  };
  std::string introduction = WireWriter().text(process_label()).take();
  loop.run([&] {
    session = FrameSession::dial(server, hello, std::move(socket), std::move(options));
    timer = loop.add_timer(heartbeat_period(timeout), [self = shared_from_this()] { self->tick(); });
    send(kControlIntroduce, std::move(introduction));
  });
}

Status ControlPlane::Leaf::await_welcome(const Deadline& deadline) {
  std::unique_lock lock(mutex);
  while (!welcome.has_value()) {
    if (deadline.expired()) return deadline.status("waiting for its welcome");
    changed.wait_for(lock, std::chrono::milliseconds(deadline.at_most(1).poll_milliseconds()));
  }
  return *welcome;
}

void ControlPlane::Leaf::finish_welcome(const Status& outcome) {
  std::lock_guard lock(mutex);
  if (!welcome.has_value()) welcome = outcome;
  changed.notify_all();
}

void ControlPlane::Leaf::send(uint32_t type, std::string payload) {
  if (hub != nullptr && session->is_open()) return hub->on_frame(0, {type, std::move(payload)});
  session->send(type, std::move(payload));
}

void ControlPlane::Leaf::on_frame(const Frame& frame) {
  if (!hub_name.empty()) {
    if (!dispatch(frame)) give_up_on_hub("sent a malformed message on the control plane");
  } else if (frame.type == kControlWelcome) {
    hub_name = "rank 0 (" + WireReader(frame.payload).text() + ")";
    finish_welcome({});
  } else {
    finish_welcome(Status::internal("it sent a malformed welcome"));
  }
}

void ControlPlane::Leaf::on_end(FrameSession::End how, const std::string& why) {
  if (hub_name.empty()) return finish_welcome(Status::remote(why));
  if (how == FrameSession::End::Broken) return give_up_on_hub("was disconnected: " + why);
  on_hub_lost(hub_exit.value_or(Departure::abrupt(hub_name)));
}

bool ControlPlane::Leaf::dispatch(const Frame& frame) {
  WireReader reader(frame.payload);
  switch (frame.type) {
    case kControlHeartbeat: {
      std::lock_guard lock(mutex);
      slowest.rank = reader.number<int32_t>();
      slowest.request = reader.number<uint64_t>();
      slowest.signature_hash = reader.number<uint32_t>();
      break;
    }
    case kControlTable: {
      const auto number = reader.number<uint64_t>();
      Table table;
      for (int i = 0; i < ranks && reader.ok(); ++i) table.push_back(reader.text());
      if (reader.at_end()) finish_gather(number, std::move(table));
      break;
    }
    case kControlGatherFailed: {
      const auto number = reader.number<uint64_t>();
      const Status why = read_failure(reader);
      if (reader.at_end()) finish_gather(number, why);
      break;
    }
    case kControlFail: {
      const bool revocation = reader.number<uint8_t>() != 0;
      const Status why = read_failure(reader);
      if (reader.at_end()) record(why, revocation);
      break;
    }
    case kControlGoodbye: {
      const auto who = reader.number<int32_t>();
      Departure departure = Departure::read(reader);
      if (who < 0 || who >= ranks || who == rank) return false;
      if (reader.at_end()) departures->add(who, std::move(departure));
      break;
    }
    case kControlExiting: hub_exit = Departure::read(reader); break;
    case kControlCalls: {
      std::unique_lock lock(mutex);
      if (left || !on_calls) return true;
      lock.unlock();
      on_calls(frame.payload);
      return true;
    }
    case kControlMessage: return deliver_message(reader);
    default: return false;
  }
  return reader.at_end();
}

bool ControlPlane::Leaf::deliver_message(WireReader& reader) {
  const auto source = reader.number<int32_t>();
  const std::string message = reader.text();
  if (!reader.at_end() || source < 0 || source >= ranks) return false;
  std::unique_lock lock(mutex);
  if (left || !on_message) return true;
  lock.unlock();
  on_message(source, message);
  return true;
}

// The end of the hub is the end of rank 0's process, which may have left the communicator before.
void ControlPlane::Leaf::on_hub_lost(const Departure& departure) {
  loop.remove_timer(timer);
  hub_lost.store(true, std::memory_order_release);
  departures->add(0, departure);
  uint64_t waiting;
  {
    std::lock_guard lock(mutex);
    waiting = sequence;
  }
  finish_gather(waiting, Status::remote(departures->message_of(0)));
}

// As ControlHub::expel. After rank 0 has left, the others do not depend on its process.
void ControlPlane::Leaf::give_up_on_hub(const std::string& what) {
  const std::string message = hub_name + " " + what;
  const bool fails = !fails_open && !departures->find(0).has_value();
  if (fails) {
    // A hub that comes back would otherwise tell the others that this process was killed.
    session->send(kControlFail, encode_failure(Status::remote(message)));
    session->send(kControlGoodbye, Departure{Departure::Kind::Stopped, message}.encode());
  }
  session->close();
  if (fails) record(Status::remote(message));
  on_hub_lost({Departure::Kind::Abnormal, message});
}

void ControlPlane::Leaf::tick() {
  std::string progress;
  {
    std::lock_guard lock(mutex);
    progress = WireWriter()
                   .number(request.load(std::memory_order_relaxed))
                   .number(signature_hash.load(std::memory_order_relaxed))
                   .text(description)
                   .take();
  }
  session->heartbeat(kControlHeartbeat, progress);
  // Until the welcome, the deadline of connect() applies: rank 0 may be late.
  if (!session->overdue() || patient || fails_open || hub_name.empty()) return;
  // Other ranks may get this text, and the fault may be at either end.
  give_up_on_hub(session->silence_text(rank));
}

void ControlPlane::Leaf::set_failure(const Status& status, bool revocation) {
  if (!failure.ok()) return;
  failure = status;
  revoked = revocation;
  has_failed.store(true, std::memory_order_release);
}

void ControlPlane::Leaf::record(const Status& status, bool revocation) {
  std::vector<std::function<void(const Status&)>> waiting;
  Status first;
  {
    std::lock_guard lock(mutex);
    if (left) return;
    set_failure(status, revocation);
    first = failure;
    waiting.swap(callbacks);
    changed.notify_all();
  }
  for (const auto& callback : waiting) callback(first);
}

Result<ControlPlane::Leaf::Table> ControlPlane::Leaf::gather(const std::string& blob, const Deadline& deadline,
                                                             bool despite_failure, Deadline withdrawal) {
  if (blob.size() > kMaxGatherBlob) return Status::argument("an exchange between ranks is limited to 1 MiB a rank");
  std::unique_lock lock(mutex);
  if (left) return Status::usage("this rank has left the communicator");
  if (!failure.ok() && !despite_failure) return failure;
  const uint64_t number = ++sequence;
  gathered.reset();
  loop.post([self = shared_from_this(), number, blob] {
    if (self->hub_lost.load(std::memory_order_acquire)) {
      return self->finish_gather(number, Status::remote(self->departures->message_of(0)));
    }
    self->send(kControlGather, WireWriter().number(number).text(blob).take());
  });
  while (true) {
    if (auto result = std::exchange(gathered, std::nullopt); result.has_value()) return std::move(*result);
    if (!failure.ok() && !despite_failure) return failure;
    if (left) return Status::usage("this rank has left the communicator");
    if (deadline.expired()) return deadline.status("the exchange between all ranks");
    if (withdrawal.expired()) {
      withdrawal = Deadline::never();
      loop.post(
          [self = shared_from_this(), number] { self->send(kControlWithdraw, WireWriter().number(number).take()); });
    }
    changed.wait_for(lock, std::chrono::milliseconds(deadline.at_most(kInterruptPollMs * 1e-3).poll_milliseconds()));
    lock.unlock();
    if (poll_interrupt()) return interrupted_status();
    lock.lock();
  }
}

void ControlPlane::Leaf::finish_gather(uint64_t number, Result<Table> outcome) {
  std::lock_guard lock(mutex);
  if (number != sequence || number == 0) return;  // of a call that has given up
  // The hub may be gone before the caller has picked up what it sent.
  if (gathered.has_value()) return;
  gathered = std::move(outcome);
  changed.notify_all();
}

void ControlPlane::Leaf::stop(const Departure* departure) {
  {
    std::lock_guard lock(mutex);
    left = true;
    changed.notify_all();
  }
  // After this nothing runs on the watch thread for this rank: run() comes behind whatever runs there now.
  loop.run([this, departure] {
    loop.remove_timer(timer);
    if (fails_open.exchange(false)) OutageNotice::count_communicator(ranks, /*begins=*/false);
    if (departure != nullptr) send(kControlGoodbye, departure->encode());
    session->close();
    std::lock_guard lock(mutex);
    callbacks.clear();
  });
}

namespace {

// Rank 0 connects like any other rank, but through a socket pair.
Result<Socket> open_hub(ProcessServer& server, const Hello& hello, ControlHub& hub) {
  auto ends = Socket::pair();
  if (!ends.ok()) return ends.status();
  hub.open();
  server.loop().run([&] { hub.accept(hello, std::move(ends->first)); });
  return std::move(ends->second);
}

}  // namespace

Result<std::unique_ptr<ControlPlane>> ControlPlane::connect(const CommId& communicator, int rank, int ranks,
                                                            const std::vector<Address>& hub, const Deadline& deadline,
                                                            const std::optional<Patience>& patience,
                                                            std::vector<std::vector<Address>> listeners) {
  auto server = ProcessServer::get();
  if (!server.ok()) return server.status();
  Hello hello;
  hello.communicator = communicator;
  hello.purpose = Purpose::ControlPlane;
  hello.source = rank;
  hello.destination = 0;
  std::shared_ptr<ControlHub> own_hub;
  if (rank == 0) own_hub = std::make_shared<ControlHub>(*server, communicator, ranks, patience, std::move(listeners));
  auto socket = rank == 0 ? open_hub(**server, hello, *own_hub) : ProcessServer::connect(hub, hello, deadline);
  if (!socket.ok() && (rank == 0 || deadline.cancelled())) return socket.status();
  if (!socket.ok()) {
    return Status(socket.status().code(),
                  "rank 0 has ended, or advertises an address that this rank cannot reach (see NCCL_SOCKET_IFNAME on "
                  "its host): " +
                      socket.status().message());
  }
  auto leaf = std::make_shared<Leaf>(server.value()->loop(), rank, ranks, patience.has_value(), std::move(own_hub));
  leaf->start(**server, hello, std::move(*socket), hub);
  if (const Status welcome = leaf->await_welcome(deadline); !welcome.ok()) {
    leaf->stop(nullptr);
    return Status(welcome.code(), "rank 0 does not answer on the control plane: " + welcome.message());
  }
  return std::unique_ptr<ControlPlane>(new ControlPlane(std::move(leaf)));
}

ControlPlane::ControlPlane(std::shared_ptr<Leaf> leaf) : leaf_(std::move(leaf)), generation_(fork_generation()) {}

ControlPlane::~ControlPlane() {
  // In a forked child the locks may be held by threads that are gone: leave everything as it is.
  if (generation_ != fork_generation()) {
    new (std::nothrow) std::shared_ptr<Leaf>(std::move(leaf_));
    return;
  }
  close();
}

Result<std::vector<std::string>> ControlPlane::all_gather(const std::string& blob, double timeout_s) {
  return all_gather(blob, Deadline::after(timeout_s));
}

Result<std::vector<std::string>> ControlPlane::all_gather(const std::string& blob, const Deadline& deadline,
                                                          bool despite_failure) {
  THESEUS_TRY(check_not_forked());
  return leaf_->gather(blob, deadline, despite_failure);
}

// A rank may give up the first exchange alone, and says so in the second, which decides.
bool ControlPlane::try_barrier(const std::string& place, double seconds, const Deadline& deadline) {
  const auto are_all_here = [&](const Result<Leaf::Table>& all) {
    return !place.empty() && all.ok() && std::ranges::count(*all, place) == leaf_->ranks;
  };
  if (are_all_here(all_gather(place, deadline.at_most(seconds)))) {
    return are_all_here(leaf_->gather(place, deadline, /*despite_failure=*/false, Deadline::after(seconds)));
  }
  (void)all_gather("", Deadline::after(0));
  return false;
}

void ControlPlane::fail_open(bool fails_open) {
  if (leaf_->fails_open.exchange(fails_open) == fails_open) return;
  leaf_->loop.run([&] {
    OutageNotice::count_communicator(leaf_->ranks, fails_open);
    leaf_->session->set_persistent(fails_open);
    if (leaf_->hub != nullptr) leaf_->hub->fail_open(fails_open);
  });
}

bool ControlPlane::fails_open() const { return leaf_->fails_open; }

void ControlPlane::fail(const Status& status, bool revocation) {
  if (is_forked_child() || status.ok()) return;
  {
    std::lock_guard lock(leaf_->mutex);
    if (leaf_->left) return;
    leaf_->set_failure(status, revocation);
  }
  leaf_->loop.post([leaf = leaf_, status, revocation] {
    leaf->send(kControlFail, encode_failure(status, revocation));
    leaf->record(status, revocation);
  });
}

bool ControlPlane::revoked() const {
  if (is_forked_child()) return false;
  std::lock_guard lock(leaf_->mutex);
  return leaf_->revoked;
}

Status ControlPlane::status() const {
  THESEUS_TRY(check_not_forked());
  if (!failed()) return {};
  std::lock_guard lock(leaf_->mutex);
  return leaf_->failure;
}

bool ControlPlane::failed() const { return leaf_->has_failed.load(std::memory_order_acquire); }

const std::shared_ptr<Departures>& ControlPlane::departures() const { return leaf_->departures; }

bool ControlPlane::hub_lost() const { return leaf_->hub_lost.load(std::memory_order_acquire); }

void ControlPlane::on_failure(std::function<void(const Status&)> callback) {
  if (is_forked_child()) return;
  leaf_->loop.post([leaf = leaf_, callback = std::move(callback)]() mutable {
    Status failure;
    {
      std::lock_guard lock(leaf->mutex);
      if (leaf->left) return;
      failure = leaf->failure;
      if (failure.ok()) return leaf->callbacks.push_back(std::move(callback));
    }
    callback(failure);
  });
}

void ControlPlane::add_hub_addresses(std::vector<Address> addresses) {
  leaf_->loop.post([leaf = leaf_, addresses = std::move(addresses)] {
    if (leaf->rank != 0 && leaf->session != nullptr) leaf->session->add_addresses(addresses);
  });
}

void ControlPlane::set_progress(uint64_t request, uint32_t signature_hash, std::string description) {
  if (is_forked_child()) return;
  std::lock_guard lock(leaf_->mutex);
  leaf_->description = std::move(description);
  leaf_->request.store(request, std::memory_order_relaxed);
  leaf_->signature_hash.store(signature_hash, std::memory_order_relaxed);
}

Status ControlPlane::show_calls(const std::string& calls, double timeout_s) {
  THESEUS_TRY(check_not_forked());
  std::unique_lock lock(leaf_->mutex);
  const auto settled = [this] { return leaf_->left || !leaf_->failure.ok(); };
  if (!settled()) leaf_->loop.post([leaf = leaf_, calls] { leaf->send(kControlCalls, calls); });
  leaf_->changed.wait_for(lock, std::chrono::duration<double>(timeout_s), settled);
  return leaf_->failure;
}

void ControlPlane::on_calls(std::function<void(const std::string&)> callback) {
  if (is_forked_child()) return;
  leaf_->loop.post([leaf = leaf_, callback = std::move(callback)] { leaf->on_calls = callback; });
}

void ControlPlane::send_message(int rank, const std::string& message) {
  if (is_forked_child()) return;
  leaf_->loop.post([leaf = leaf_, payload = WireWriter().number<int32_t>(rank).text(message).take()] {
    leaf->send(kControlMessage, payload);
  });
}

void ControlPlane::on_message(std::function<void(int, const std::string&)> callback) {
  if (is_forked_child()) return;
  leaf_->loop.post([leaf = leaf_, callback = std::move(callback)] { leaf->on_message = callback; });
}

Progress ControlPlane::slowest() const {
  if (is_forked_child()) return {};
  std::lock_guard lock(leaf_->mutex);
  return leaf_->slowest;
}

void ControlPlane::leave(const Departure& departure) {
  if (!is_forked_child()) leaf_->stop(&departure);
}

void ControlPlane::close() {
  leave({Departure::Kind::Orderly, own_rank_name(leaf_->rank) + " has left the communicator"});
}

void ControlPlane::announce_exit(const Departure& departure) { leaf_->send(kControlExiting, departure.encode()); }

void ControlPlane::drop() {
  if (!is_forked_child()) leaf_->stop(nullptr);
}

}  // namespace theseus
