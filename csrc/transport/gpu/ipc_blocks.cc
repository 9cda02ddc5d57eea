#include "transport/gpu/ipc_blocks.h"

#include <poll.h>

#include <algorithm>
#include <climits>
#include <cstring>
#include <functional>

#include "base/env.h"
#include "drivers/cuda/deferred_free.h"
#include "net/process_server.h"
#include "transport/port.h"

namespace theseus {
namespace {

// The receiver's reply. Status::message() follows if `code` is not Success.
struct Answer {
  int32_t code = 0;
  uint32_t message_bytes = 0;
  cuda::IpcHandle handle;
  uint64_t allocation = 0;  // which one of the receiver's, so that it is imported once
  uint64_t offset = 0;      // of the block
  uint64_t block_bytes = 0;
};
constexpr uint32_t kLongestMessage = 4096;
constexpr int kDeparturePollMs = 10;

}  // namespace

// The blocks that lie at one rank. Its own mutex: the watch thread answers from it.
class P2pLinks::Inbox {
 public:
  Inbox(cuda::Driver& driver, int device, int rank, int ranks, size_t block_bytes)
      : driver_(driver), device_(device), rank_(rank), ranks_(ranks), block_bytes_(block_bytes) {}
  // A block that a peer has mapped stays until the peer closes the connection of its request, or exits. This does not
  // wait for that.
  ~Inbox() {
    for (size_t i = 0; i < allocations_.size(); ++i) {
      cuda::DeferredFreeList::of(driver_, device_).add_memory(allocations_[i], held_by(i));
    }
    if (stream_ != nullptr) (void)driver_.destroy_stream(device_, stream_);
  }

  // Makes room for the first channel of each rank on this host.
  Status open(const std::vector<P2pPeer>& peers) {
    Result<cuda::Stream> stream = driver_.create_stream(device_);
    if (!stream.ok()) return stream.status();
    stream_ = *stream;
    std::vector<Channel> first;
    for (int peer = 0; peer < ranks_; ++peer) {
      if (peer != rank_ && peers[static_cast<size_t>(peer)].local) first.emplace_back(peer, 0);
    }
    return first.empty() ? Status() : add(first);
  }

  struct Block {
    void* at;
    uint64_t allocation;
    uint64_t offset;
  };
  Result<Block> block(int peer, int channel) {
    const std::lock_guard lock(mutex_);
    auto found = blocks_.find({peer, channel});
    if (found == blocks_.end()) {
      THESEUS_TRY(add({{peer, channel}}));
      found = blocks_.find({peer, channel});
    }
    const auto [allocation, offset] = found->second;
    return Block{static_cast<uint8_t*>(allocations_[allocation]) + offset, allocation, offset};
  }

  Answer answer(int peer, int channel, std::string& message) {
    Answer answer;
    const auto refuse = [&](const Status& status) {
      message = status.message().substr(0, kLongestMessage);
      answer.code = static_cast<int32_t>(status.code());
      answer.message_bytes = static_cast<uint32_t>(message.size());
      return answer;
    };
    if (peer < 0 || peer >= ranks_ || peer == rank_ || channel < 0) {
      return refuse(Status::argument("rank " + std::to_string(peer) + ", channel " + std::to_string(channel) +
                                     " is no connection to rank " + std::to_string(rank_)));
    }
    if (blocks_of(peer) > kMaxUnclaimedChannels) {
      return refuse(Status::argument("rank " + std::to_string(peer) + " asks for more than " +
                                     std::to_string(kMaxUnclaimedChannels) + " channels"));
    }
    Result<Block> found = block(peer, channel);
    if (!found.ok()) return refuse(found.status());
    void* base = static_cast<uint8_t*>(found->at) - found->offset;
    Result<cuda::IpcHandle> handle = driver_.export_memory(base);
    if (!handle.ok()) return refuse(handle.status());
    Result<cuda::PointerInfo> info = driver_.pointer_info(base);
    if (!info.ok()) return refuse(info.status());
    answer.handle = *handle;
    answer.allocation = found->allocation;
    answer.offset =
        found->offset + static_cast<uint64_t>(static_cast<uint8_t*>(base) - static_cast<uint8_t*>(info->base));
    answer.block_bytes = block_bytes_;
    return answer;
  }

  // The connection of a peer that was answered: open as long as the peer has the allocation mapped.
  void keep(uint64_t allocation, Socket socket) {
    const std::lock_guard lock(mutex_);
    std::erase_if(importers_, [](const auto& each) { return each.second->ended(); });
    importers_.emplace_back(allocation, std::make_shared<Socket>(std::move(socket)));
  }

  size_t bytes() const {
    const std::lock_guard lock(mutex_);
    return blocks_.size() * block_bytes_;
  }
  int device() const { return device_; }

 private:
  size_t blocks_of(int peer) const {
    const std::lock_guard lock(mutex_);
    return static_cast<size_t>(std::distance(blocks_.lower_bound({peer, 0}), blocks_.lower_bound({peer + 1, INT_MIN})));
  }

  std::function<bool()> held_by(uint64_t allocation) const {
    std::vector<std::shared_ptr<Socket>> sockets;
    for (const auto& [which, socket] : importers_)
      if (which == allocation) sockets.push_back(socket);
    if (sockets.empty()) return {};
    return [sockets] {
      return !std::all_of(sockets.begin(), sockets.end(), [](const auto& socket) { return socket->ended(); });
    };
  }

  Status add(const std::vector<Channel>& channels) {
    Result<void*> memory = cuda::DeferredFreeList::of(driver_, device_).allocate(channels.size() * block_bytes_);
    if (!memory.ok()) {
      return Status(memory.status().code(), "no room on the GPU for connections (" + std::to_string(channels.size()) +
                                                "): " + memory.status().message());
    }
    Status cleared = driver_.fill(device_, *memory, 0, channels.size() * block_bytes_, stream_);
    if (cleared.ok()) cleared = driver_.synchronize(device_, stream_);
    if (!cleared.ok()) {
      (void)driver_.release(device_, *memory);
      return cleared;
    }
    for (size_t i = 0; i < channels.size(); ++i) blocks_[channels[i]] = {allocations_.size(), i * block_bytes_};
    allocations_.push_back(*memory);
    return {};
  }

  cuda::Driver& driver_;
  int device_;
  int rank_;
  int ranks_;
  size_t block_bytes_;
  cuda::Stream stream_ = nullptr;
  mutable std::mutex mutex_;
  std::vector<void*> allocations_;
  std::map<Channel, std::pair<uint64_t, uint64_t>> blocks_;              // allocation, offset
  std::vector<std::pair<uint64_t, std::shared_ptr<Socket>>> importers_;  // by allocation

 public:
  // Inboxes of this process, by communicator and rank. Never destroyed: communicators may end after main().
  struct Directory {
    std::mutex mutex;
    std::map<std::tuple<uint64_t, uint64_t, int>, std::weak_ptr<Inbox>> inboxes;
  };
  static Directory& directory() {
    static Directory& instance = *new Directory;
    return instance;
  }
};

P2pLinks::P2pLinks(const CommId& communicator, int rank, cuda::Driver& driver, int device, std::vector<P2pPeer> peers,
                   size_t block_bytes)
    : communicator_(communicator),
      rank_(rank),
      driver_(driver),
      device_(device),
      peers_(std::move(peers)),
      block_bytes_(block_bytes) {}

Result<std::unique_ptr<P2pLinks>> P2pLinks::open(const CommId& communicator, int rank, cuda::Driver& driver, int device,
                                                 std::vector<P2pPeer> peers, size_t block_bytes,
                                                 std::shared_ptr<Departures> departures) {
  auto links =
      std::unique_ptr<P2pLinks>(new P2pLinks(communicator, rank, driver, device, std::move(peers), block_bytes));
  links->departures_ = std::move(departures);
  links->inbox_ = std::make_shared<Inbox>(driver, device, rank, static_cast<int>(links->peers_.size()), block_bytes);
  THESEUS_TRY(links->inbox_->open(links->peers_));
  {
    Inbox::Directory& directory = Inbox::directory();
    const std::lock_guard lock(directory.mutex);
    directory.inboxes[{communicator.high, communicator.low, rank}] = links->inbox_;
  }
  Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  const auto serve = [inbox = links->inbox_](const Hello& hello, Socket socket) {
    if (!socket.peer_is_same_user()) return;
    std::string message;
    const Answer answer = inbox->answer(hello.source, hello.channel, message);
    const Deadline deadline = Deadline::after(1);
    // If the reply cannot be sent, the requester times out.
    if (!socket.send_all(&answer, sizeof answer, deadline).ok()) return;
    if (!socket.send_all(message.data(), message.size(), deadline).ok()) return;
    if (answer.code == 0) inbox->keep(answer.allocation, std::move(socket));
  };
  (*server)->register_handler(communicator, Purpose::DeviceMemory, rank, serve);
  return links;
}

P2pLinks::~P2pLinks() {
  if (Result<ProcessServer*> server = ProcessServer::get(); server.ok() && inbox_ != nullptr) {
    (*server)->unregister_handler(communicator_, Purpose::DeviceMemory, rank_);
    (*server)->loop().run([] {});  // the handler is not running any more
  }
  Inbox::Directory& directory = Inbox::directory();
  {
    const std::lock_guard lock(directory.mutex);
    directory.inboxes.erase({communicator_.high, communicator_.low, rank_});
  }
  for (auto& [key, import] : imported_) {
    // The owner may free its memory once the connection has ended, so the connection is closed last.
    cuda::DeferredFreeList::of(driver_, device_).add([&driver = driver_, device = device_, import = import] {
      (void)driver.release_import(device, import.base).ok();
    });
  }
}

Status P2pLinks::check(int peer) const {
  if (peer < 0 || static_cast<size_t>(peer) >= peers_.size() || peer == rank_) {
    return Status::internal("a plan connects rank " + std::to_string(rank_) + " with rank " + std::to_string(peer) +
                            ", which is not a peer");
  }
  const P2pPeer& other = peers_[static_cast<size_t>(peer)];
  if (other.local) return {};
  return Status::internal("rank " + std::to_string(peer) + " is on another host (" + other.host_name +
                          "), where kernels of this one reach no memory");
}

Result<void*> P2pLinks::own_block(int peer, int channel) {
  THESEUS_TRY(check(peer));
  Result<Inbox::Block> block = inbox_->block(peer, channel);
  if (!block.ok()) return block.status();
  return block->at;
}

Result<void*> P2pLinks::peer_block(int peer, int channel) {
  THESEUS_TRY(check(peer));
  if (const auto known = known_.find({peer, channel}); known != known_.end()) return known->second;
  const bool inside = peers_[static_cast<size_t>(peer)].process == peers_[static_cast<size_t>(rank_)].process;
  if (!has_left(peer, 0)) {
    Result<void*> block = inside ? take_inside(peer, channel) : take_between(peer, channel);
    if (block.ok()) known_[{peer, channel}] = *block;
    if (block.ok() || !has_left(peer, kDepartureNoticeSeconds)) return block;
  }
  return own_block(peer, -1 - channel);  // no peer can ask for a negative channel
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

Result<void*> P2pLinks::take_inside(int peer, int channel) {
  std::shared_ptr<Inbox>& inbox = held_[peer];
  if (inbox == nullptr) {
    Inbox::Directory& directory = Inbox::directory();
    const std::lock_guard lock(directory.mutex);
    const auto found = directory.inboxes.find({communicator_.high, communicator_.low, peer});
    if (found != directory.inboxes.end()) inbox = found->second.lock();
  }
  if (inbox == nullptr) {
    return Status::remote("rank " + std::to_string(peer) + " of this process has left the communicator");
  }
  if (inbox->device() != device_) THESEUS_TRY(driver_.enable_peer(device_, inbox->device()));
  Result<Inbox::Block> block = inbox->block(rank_, channel);
  if (!block.ok()) return block.status();
  return block->at;
}

Result<void*> P2pLinks::take_between(int peer, int channel) {
  const std::string whose = "device memory of rank " + std::to_string(peer);
  Hello hello;
  hello.communicator = communicator_;
  hello.purpose = Purpose::DeviceMemory;
  hello.source = rank_;
  hello.destination = peer;
  hello.channel = channel;
  const Deadline deadline = Deadline::after(settings::heartbeat_timeout());
  Result<Socket> socket = ProcessServer::connect_unix(peers_[static_cast<size_t>(peer)].unix_name, hello, deadline);
  if (!socket.ok()) return socket.status();
  if (!socket->peer_is_same_user()) return Status::system(whose + " belongs to a process of another user");
  Answer answer;
  THESEUS_TRY(await_answer(peer, *socket, deadline));
  THESEUS_TRY(socket->recv_all(&answer, sizeof answer, deadline));
  if (answer.code != 0) {
    std::string message(std::min(answer.message_bytes, kLongestMessage), '\0');
    THESEUS_TRY(socket->recv_all(message.data(), message.size(), deadline));
    return Status::remote(whose + ": " + message);
  }
  if (answer.block_bytes != block_bytes_) {
    return Status::internal(whose + " comes in blocks of " + std::to_string(answer.block_bytes) + " bytes, not " +
                            std::to_string(block_bytes_) + " (mixed versions?)");
  }
  const std::pair<int, uint64_t> key{peer, answer.allocation};
  auto known = imported_.find(key);
  if (known == imported_.end()) {
    Result<void*> imported = driver_.import_memory(device_, answer.handle);
    if (!imported.ok()) return imported.status();
    known = imported_.emplace(key, Import{*imported, std::make_shared<Socket>(std::move(*socket))}).first;
  }
  return static_cast<uint8_t*>(known->second.base) + answer.offset;
}

size_t P2pLinks::bytes() const { return inbox_->bytes(); }

}  // namespace theseus
