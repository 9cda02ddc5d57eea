#include "transport/gpu/ipc_blocks.h"

#include <poll.h>

#include <algorithm>
#include <climits>
#include <future>
#include <list>
#include <mutex>
#include <system_error>

#include "base/env.h"
#include "base/log.h"
#include "base/wire.h"
#include "bootstrap/process_server.h"

namespace theseus {
namespace {

constexpr int kDeparturePollMs = 10;
// Of one peer. A limit, since other processes can ask for them.
constexpr std::ptrdiff_t kMaxRegions = 256;

}  // namespace

// Without host memory to fall back on, every GPU in sight must be in reach.
bool shares_gpu_memory(cuda::Driver& driver, int device) {
  if (settings::shm() || !settings::p2p()) return settings::shm();
  for (int peer = 0; peer < driver.device_count(); ++peer) {
    if (const Result<bool> reaches = driver.can_access_peer(device, peer); !reaches.ok() || !*reaches) return false;
  }
  return true;
}

// The regions that lie at one rank. Thread-safe.
class P2pLinks::Inbox {
 public:
  Inbox(cuda::Driver& driver, int device, cuda::Stream stream, const Sizes& sizes)
      : driver_(driver), device_(device), stream_(stream), sizes_(sizes) {}
  ~Inbox() {
    helpers_.clear();
    (void)driver_.destroy_stream(device_, stream_);
  }
  Inbox(const Inbox&) = delete;
  Inbox& operator=(const Inbox&) = delete;

  const RegionSize& size_of(int index) const { return index == 0 ? sizes_.first : sizes_.further; }

  // From now on the peer's regions are of this kind. `exported`: it is another process.
  void admit(int peer, RegionKind kind, bool exported) {
    const std::lock_guard lock(mutex_);
    admitted_[peer] = {kind, exported};
  }

  RegionKind kind(int peer) const {
    const std::lock_guard lock(mutex_);
    const auto found = admitted_.find(peer);
    return found == admitted_.end() ? RegionKind::Device : found->second.kind;
  }

  // Calls the driver only if the region has yet to be made.
  Result<std::shared_ptr<Region>> region(const Key& key) {
    if (std::shared_ptr<Region> known = find(key); known != nullptr) return known;
    const std::lock_guard making(making_);
    if (std::shared_ptr<Region> known = find(key); known != nullptr) return known;
    const Result<Admitted> peer = check(key.first);
    if (!peer.ok()) return peer.status();
    Result<std::shared_ptr<Region>> made =
        Region::make(driver_, device_, stream_, peer->kind, size_of(key.second), peer->exported);
    const std::lock_guard lock(mutex_);
    if (made.ok()) regions_[key] = *made;
    return made;
  }

  void drop(int peer) {
    std::vector<std::shared_ptr<Region>> dropped;  // outside the lock, since that may call the driver
    const std::lock_guard lock(mutex_);
    for (auto next = regions_.lower_bound({peer, INT_MIN}); next != regions_.end() && next->first.first == peer;) {
      dropped.push_back(std::move(next->second));
      next = regions_.erase(next);
    }
  }

  // On the watch thread, which leaves a region that has yet to be made to a helper thread.
  void serve(const Key& key, Socket socket) {
    if (hand_out(key, socket)) return;
    helpers_.remove_if(
        [](const auto& helper) { return helper.wait_for(std::chrono::seconds(0)) == std::future_status::ready; });
    const auto waiting = std::make_shared<Socket>(std::move(socket));
    try {
      helpers_.push_back(std::async(std::launch::async, [this, key, waiting] {
        const Status made = region(key).status();
        if (!made.ok()) Region::refuse(*waiting, made);
        if (made.ok()) hand_out(key, *waiting);
      }));
    } catch (const std::system_error& error) {
      Region::refuse(*waiting, Status::from_errno("cannot start a thread (see ulimit -u)", error.code().value()));
    }
  }

  bool imported() const {
    const std::lock_guard lock(mutex_);
    return std::ranges::any_of(regions_, [](const auto& each) { return each.second->imported(); });
  }

  size_t device_bytes() const {
    const std::lock_guard lock(mutex_);
    size_t bytes = 0;
    for (const auto& [key, region] : regions_) bytes += region->device_bytes();
    return bytes;
  }

  // Inboxes of this process, by communicator and rank. Never destroyed: communicators may end after main().
  struct Directory {
    std::mutex mutex;
    std::map<std::tuple<uint64_t, uint64_t, int>, std::weak_ptr<Inbox>> inboxes;
  };
  static Directory& directory() {
    static Directory& instance = *new Directory;
    return instance;
  }

 private:
  struct Admitted {
    RegionKind kind;
    bool exported;
  };

  std::shared_ptr<Region> find(const Key& key) const {
    const std::lock_guard lock(mutex_);
    const auto found = regions_.find(key);
    return found == regions_.end() ? nullptr : found->second;
  }

  Result<Admitted> check(int peer) const {
    const std::lock_guard lock(mutex_);
    const auto found = admitted_.find(peer);
    if (found == admitted_.end()) return Status::internal("rank " + std::to_string(peer) + " is no peer on this host");
    if (std::distance(regions_.lower_bound({peer, INT_MIN}), regions_.upper_bound({peer, INT_MAX})) >= kMaxRegions) {
      return Status::usage("plans use too many channels to rank " + std::to_string(peer));
    }
    return found->second;
  }

  bool hand_out(const Key& key, Socket& socket) {
    const std::lock_guard lock(mutex_);
    const auto found = regions_.find(key);
    if (found != regions_.end()) found->second->hand_out(std::move(socket));
    return found != regions_.end();
  }

  cuda::Driver& driver_;
  const int device_;
  const cuda::Stream stream_;
  const Sizes sizes_;
  std::mutex making_;         // held while the driver is called
  mutable std::mutex mutex_;  // never is; guards the two maps
  std::map<int, Admitted> admitted_;
  std::map<Key, std::shared_ptr<Region>> regions_;
  std::list<std::future<void>> helpers_;  // the watch thread's
};

P2pLinks::P2pLinks(const CommId& communicator, int rank, cuda::Driver& driver, int device, std::vector<P2pPeer> peers,
                   std::shared_ptr<Departures> departures)
    : communicator_(communicator),
      rank_(rank),
      driver_(driver),
      device_(device),
      peers_(std::move(peers)),
      departures_(std::move(departures)) {}

Result<std::unique_ptr<P2pLinks>> P2pLinks::open(const CommId& communicator, int rank, cuda::Driver& driver, int device,
                                                 std::vector<P2pPeer> peers, const Sizes& sizes,
                                                 std::shared_ptr<Departures> departures) {
  const Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  const Result<cuda::Stream> stream = driver.create_stream(device);
  if (!stream.ok()) return stream.status();
  auto links = std::unique_ptr<P2pLinks>(
      new P2pLinks(communicator, rank, driver, device, std::move(peers), std::move(departures)));
  links->inbox_ = std::make_shared<Inbox>(driver, device, *stream, sizes);
  {
    Inbox::Directory& directory = Inbox::directory();
    const std::lock_guard lock(directory.mutex);
    directory.inboxes[{communicator.high, communicator.low, rank}] = links->inbox_;
  }
  const auto serve = [inbox = links->inbox_.get()](const Hello& hello, Socket socket) {
    if (socket.peer_is_same_user() && hello.channel >= 0)
      inbox->serve({hello.source, hello.channel}, std::move(socket));
  };
  (*server)->register_handler(communicator, Purpose::DeviceMemory, rank, serve);
  return links;
}

P2pLinks::~P2pLinks() {
  if (Result<ProcessServer*> server = ProcessServer::get(); server.ok()) {
    (*server)->unregister_handler(communicator_, Purpose::DeviceMemory, rank_);
    (*server)->loop().run([] {});  // the handler is not running any more
  }
  Inbox::Directory& directory = Inbox::directory();
  const std::lock_guard lock(directory.mutex);
  directory.inboxes.erase({communicator_.high, communicator_.low, rank_});
}

std::vector<int> P2pLinks::local_peers() const {
  std::vector<int> local;
  for (int peer = 0; peer < static_cast<int>(peers_.size()); ++peer)
    if (peer != rank_ && is_local(peer)) local.push_back(peer);
  return local;
}

RegionKind P2pLinks::kind(int peer) const { return inbox_->kind(peer); }

size_t P2pLinks::device_bytes() const { return inbox_->device_bytes(); }

bool P2pLinks::allows(int peer, RegionKind kind) const {
  const auto allowed = kind == RegionKind::Device ? &P2pPeer::allows_p2p : &P2pPeer::allows_host;
  return peers_[static_cast<size_t>(peer)].*allowed && peers_[static_cast<size_t>(rank_)].*allowed;
}

// Whether two GPUs reach each other shows only by trying: a process may not even see the other's.
Status P2pLinks::connect(const Exchange& exchange) {
  std::map<int, Status> failures;
  for (const int peer : local_peers()) failures[peer] = Status::usage("NCCL_P2P_DISABLE is set");
  Result<bool> pairs_left = connect_by(RegionKind::Device, failures, exchange);
  if (!pairs_left.ok() || !*pairs_left) return pairs_left.status();
  for (const auto& [peer, why] : failures) {
    THESEUS_INFO(kLogInit, "rank %d reaches rank %d through host memory: %s", rank_, peer, why.message().c_str());
  }
  pairs_left = connect_by(RegionKind::Host, failures, exchange);
  if (!pairs_left.ok() || failures.empty()) return pairs_left.status();
  const auto& [peer, why] = *failures.begin();
  return Status(why.code(), "the GPUs of ranks " + std::to_string(rank_) + " and " + std::to_string(peer) +
                                " share neither their own memory nor the host's" +
                                (allows(peer, RegionKind::Host) ? "" : ", which NCCL_SHM_DISABLE forbids") + ": " +
                                why.message() + "; THESEUS_SHM=0 connects them by TCP");
}

Result<bool> P2pLinks::connect_by(RegionKind kind, std::map<int, Status>& failures, const Exchange& exchange) {
  for (const auto& [peer, why] : failures) {
    if (!allows(peer, kind)) continue;
    inbox_->admit(peer, kind, peers_[static_cast<size_t>(peer)].process != peers_[static_cast<size_t>(rank_)].process);
    THESEUS_TRY(inbox_->region({peer, 0}).status());
  }
  THESEUS_TRY(exchange("").status());
  WireWriter unreached;
  for (auto& [peer, why] : failures) {
    if (allows(peer, kind)) why = map({peer, 0}).status();
    if (!why.ok()) unreached.number<int32_t>(peer);
  }
  const Result<std::vector<std::string>> all = exchange(unreached.take());
  if (!all.ok()) return all.status();
  for (auto& [peer, why] : failures) {
    for (WireReader in((*all)[static_cast<size_t>(peer)]); why.ok() && in.ok() && !in.at_end();) {
      if (in.number<int32_t>() == rank_) why = Status::remote("that rank cannot map the memory of this one");
    }
    if (why.ok()) continue;
    mapped_.erase({peer, 0});
    inbox_->drop(peer);
  }
  std::erase_if(failures, [](const auto& failure) { return failure.second.ok(); });
  return !std::ranges::all_of(*all, &std::string::empty);
}

Status P2pLinks::disconnect(const Exchange& exchange) {
  mapped_.clear();
  THESEUS_TRY(exchange("").status());
  for (const int peer : local_peers()) inbox_->drop(peer);
  return {};
}

void P2pLinks::leave() {
  constexpr double kPatienceSeconds = 0.2;
  mapped_.clear();
  const Deadline deadline = Deadline::after(kPatienceSeconds);
  while (inbox_->imported() && !deadline.expired()) poll(nullptr, 0, 1);
}

Result<P2pLinks::Pair> P2pLinks::regions(int peer, int index) {
  const auto address_of = [this](const Key& key) -> Result<void*> {
    const Result<std::shared_ptr<Region>> region = inbox_->region(key);
    return region.ok() ? (*region)->address_on(device_) : region.status();
  };
  const Result<void*> own = address_of({peer, index});
  if (!own.ok()) return own.status();
  Result<void*> theirs = map({peer, index});
  // No peer can ask for a negative index.
  if (!theirs.ok() && has_left(peer, kDepartureNoticeSeconds)) theirs = address_of({peer, -index});
  if (!theirs.ok()) return theirs.status();
  return Pair{static_cast<uint8_t*>(*own), static_cast<uint8_t*>(*theirs)};
}

Result<void*> P2pLinks::map(const Key& key) {
  if (const auto known = mapped_.find(key); known != mapped_.end()) return known->second.address;
  const bool inside = peers_[static_cast<size_t>(key.first)].process == peers_[static_cast<size_t>(rank_)].process;
  Result<Mapped> taken = inside ? take_inside(key) : take_between(key);
  if (taken.ok()) return (mapped_[key] = std::move(*taken)).address;
  return Status(taken.status().code(),
                "cannot map the memory of rank " + std::to_string(key.first) + ": " + taken.status().message());
}

bool P2pLinks::has_left(int peer, double timeout_seconds) const {
  const Deadline deadline = Deadline::after(timeout_seconds);
  while (!departures_->find(peer).has_value()) {
    if (deadline.expired()) return false;
    departures_->probe(peer);
    poll(nullptr, 0, kDeparturePollMs);
  }
  return true;
}

// A process that lives on after its rank has left accepts the connection, and never answers.
Status P2pLinks::await_answer(int peer, const Socket& socket, const Deadline& deadline) const {
  pollfd answer{socket.fd(), POLLIN, 0};
  while (poll(&answer, 1, kDeparturePollMs) <= 0 && !deadline.expired()) {
    if (const auto gone = departures_->find(peer); gone.has_value()) return Status::remote(gone->message);
    departures_->probe(peer);
  }
  return {};
}

Result<P2pLinks::Mapped> P2pLinks::take_inside(const Key& key) const {
  std::shared_ptr<Inbox> inbox;
  {
    Inbox::Directory& directory = Inbox::directory();
    const std::lock_guard lock(directory.mutex);
    const auto found = directory.inboxes.find({communicator_.high, communicator_.low, key.first});
    if (found != directory.inboxes.end()) inbox = found->second.lock();
  }
  if (inbox == nullptr) return Status::remote("it has left the communicator");
  const Result<std::shared_ptr<Region>> region = inbox->region({rank_, key.second});
  if (!region.ok()) return region.status();
  const Result<void*> address = (*region)->address_on(device_);
  if (!address.ok()) return address.status();
  return Mapped{*address, *region};
}

Result<P2pLinks::Mapped> P2pLinks::take_between(const Key& key) const {
  const auto [peer, index] = key;
  Hello hello;
  hello.communicator = communicator_;
  hello.purpose = Purpose::DeviceMemory;
  hello.source = rank_;
  hello.destination = peer;
  hello.channel = index;
  Result<Socket> socket = ProcessServer::connect_unix(peers_[static_cast<size_t>(peer)].unix_name, hello,
                                                      Deadline::after(settings::heartbeat_timeout()));
  if (!socket.ok()) return socket.status();
  if (!socket->peer_is_same_user()) return Status::system("it belongs to a process of another user");
  // The peer's program may keep its driver busy for long.
  const Deadline deadline = Deadline::after(settings::init_timeout());
  THESEUS_TRY(await_answer(peer, *socket, deadline));
  Result<std::unique_ptr<ImportedRegion>> region =
      ImportedRegion::receive(driver_, device_, std::move(*socket), inbox_->size_of(index).bytes, deadline);
  if (!region.ok()) return region.status();
  void* const address = (*region)->address();
  return Mapped{address, std::move(*region)};
}

}  // namespace theseus
