#include "transport/rail/host_page.h"

#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>
#include <map>
#include <vector>

#include "base/ids.h"
#include "base/log.h"
#include "base/os/fd.h"
#include "base/os/sealed_page.h"
#include "bootstrap/process_server.h"
#include "bootstrap/socket.h"

namespace theseus {
namespace {

constexpr double kOpenSeconds = 10;
constexpr double kRetrySeconds = 0.1;

std::string socket_name(const HostPage::Kind& kind, const std::string& host) {
  return std::string(kind.name) + "-" + std::to_string(geteuid()) + "-" + derive_id({}, host).to_string();
}

uint64_t magic_of(const void* page) {
  uint64_t magic;
  std::memcpy(&magic, page, sizeof magic);
  return magic;
}

Result<void*> map_known(const HostPage::Kind& kind, const Fd& fd) {
  Result<void*> page = map_sealed_page(fd.get(), kind.bytes, PROT_READ | PROT_WRITE, kind.what);
  if (!page.ok() || magic_of(*page) == kind.magic) return page;
  munmap(*page, kind.bytes);
  return Status::system(std::string(kind.what) + " is of another version of the library");
}

bool same_file(const Fd& a, const Fd& b) {
  struct stat first{}, second{};
  return fstat(a.get(), &first) == 0 && fstat(b.get(), &second) == 0 && first.st_ino == second.st_ino &&
         first.st_dev == second.st_dev;
}

}  // namespace

// Owned by the HostPage and by the watch thread's callbacks. After open() the watch thread alone touches it, but for
// `page` and `owner`.
struct HostPage::Share : std::enable_shared_from_this<HostPage::Share> {
  Kind kind;
  Begin begin;
  Merge merge;
  std::string name;
  Fd fd;
  std::atomic<void*> page{nullptr};
  std::vector<void*> mapped;  // users may be looking at an older one
  std::atomic<bool> owner{false};
  EventLoop* loop = nullptr;
  Socket listener;
  std::map<int, Socket> followers;  // kept so that they notice our end
  Socket leader;
  EventLoop::TimerId retry = 0;
  bool closed = false;

  ~Share() {
    for (void* old : mapped) munmap(old, kind.bytes);
  }

  Status create() {
    Result<SealedPage> fresh = create_sealed_page(kind.name, kind.bytes, kind.what);
    if (!fresh.ok()) return fresh.status();
    fd = std::move(fresh->fd);
    begin(fresh->memory);
    std::memcpy(fresh->memory, &kind.magic, sizeof kind.magic);
    use(fresh->memory);
    return {};
  }

  void use(void* fresh) {
    mapped.push_back(fresh);
    page.store(fresh, std::memory_order_release);
  }

  // Takes the page that the owner of the name sent.
  Status adopt(Fd received) {
    if (fd && same_file(fd, received)) return {};
    Result<void*> other = map_known(kind, received);
    if (!other.ok()) return other.status();
    if (const void* old = page.load(std::memory_order_relaxed); old != nullptr) merge(old, *other);
    use(*other);
    fd = std::move(received);
    return {};
  }

  void serve(Socket socket) {
    listener = std::move(socket);
    owner.store(true, std::memory_order_release);
    loop->watch(listener.fd(), EPOLLIN, [self = shared_from_this()](uint32_t) { self->hand_out(); });
  }

  // While descriptors have run out, the listener stays readable.
  void pause_listener() {
    loop->change(listener.fd(), 0);
    const auto timer = std::make_shared<EventLoop::TimerId>(0);
    *timer = loop->add_timer(0.1, [self = shared_from_this(), timer] {
      self->loop->remove_timer(*timer);
      if (!self->closed) self->loop->change(self->listener.fd(), EPOLLIN);
    });
  }

  void hand_out() {
    if (closed) return;
    for (;;) {
      Result<Socket> follower = listener.accept(Deadline::after(0));
      if (follower.status().code() == Code::SystemError) pause_listener();
      if (!follower.ok()) return;
      if (!follower->peer_is_same_user()) continue;
      if (!follower->send_descriptor(fd.get(), "P", 1, Deadline::after(0)).ok()) continue;
      const int descriptor = follower->fd();
      followers[descriptor] = std::move(*follower);
      loop->watch(descriptor, EPOLLIN, [self = shared_from_this(), descriptor](uint32_t) {
        self->loop->unwatch(descriptor);
        self->followers.erase(descriptor);
      });
    }
  }

  // `socket` leads to the owner of the name. It carries the page once, and closes when the owner ends.
  void follow(Socket socket) {
    leader = std::move(socket);
    loop->watch(leader.fd(), EPOLLIN, [self = shared_from_this()](uint32_t) { self->heard_from_leader(); });
  }

  void heard_from_leader() {
    if (closed) return;
    char byte = 0;
    Result<Fd> received = leader.recv_descriptor(&byte, 1, Deadline::after(0));
    if (received.ok()) {
      if (Status adopted = adopt(std::move(*received)); !adopted.ok()) THESEUS_WARN(adopted.message());
      return;
    }
    if (received.status().code() == Code::Timeout) return;
    loop->unwatch(leader.fd());
    leader.close();
    take_over();
  }

  // The owner is gone: take the name, or follow the process that took it first.
  void take_over() {
    if (closed) return;
    Result<Socket> own = Socket::listen_unix(name);
    if (own.ok()) return serve(std::move(*own));
    Result<Socket> other = Socket::connect_unix(name, Deadline::after(0));
    if (other.ok() && other->peer_is_same_user()) return follow(std::move(*other));
    retry = loop->add_timer(kRetrySeconds, [self = shared_from_this()] {
      self->loop->remove_timer(self->retry);
      self->take_over();
    });
  }

  void close() {
    closed = true;
    for (const Socket* socket : {&listener, &leader}) {
      if (socket->valid()) loop->unwatch(socket->fd());
    }
    for (const auto& [descriptor, socket] : followers) loop->unwatch(descriptor);
    listener.close();
    leader.close();
    followers.clear();
    if (retry != 0) loop->remove_timer(retry);
  }
};

HostPage::HostPage(std::shared_ptr<Share> share) : share_(std::move(share)), memory_(&share_->page) {}

HostPage::~HostPage() {
  share_->loop->post([share = share_] { share->close(); });
}

bool HostPage::is_owner() const { return share_->owner.load(std::memory_order_acquire); }

Status HostPage::visit(const Kind& kind, const std::string& host, const Deadline& deadline,
                       const std::function<void(void* page)>& visit) {
  Result<Socket> owner = Socket::connect_unix(socket_name(kind, host), deadline);
  if (!owner.ok()) return Status::remote(std::string("no process of ") + host + " has " + kind.what);
  if (!owner->peer_is_same_user()) {
    return Status::system(std::string(kind.what) + " of " + host + " belongs to another user");
  }
  char byte = 0;
  Result<Fd> fd = owner->recv_descriptor(&byte, 1, deadline);
  if (!fd.ok()) return fd.status();
  Result<void*> page = map_known(kind, *fd);
  if (!page.ok()) return page.status();
  visit(*page);
  munmap(*page, kind.bytes);
  return {};
}

Result<std::unique_ptr<HostPage>> HostPage::open(const Kind& kind, const std::string& host, Begin begin, Merge merge) {
  Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  auto share = std::make_shared<Share>();
  share->kind = kind;
  share->begin = std::move(begin);
  share->merge = std::move(merge);
  share->name = socket_name(kind, host);
  share->loop = &(*server)->loop();
  const auto done = [&share] { return std::unique_ptr<HostPage>(new HostPage(share)); };
  const Deadline deadline = Deadline::after(kOpenSeconds);
  Status failure;
  while (!deadline.expired()) {
    Result<Socket> listener = Socket::listen_unix(share->name);
    if (listener.ok()) {
      THESEUS_TRY(share->create());
      share->loop->run([&] { share->serve(std::move(*listener)); });
      return done();
    }
    failure = listener.status();
    Result<Socket> leader = Socket::connect_unix(share->name, deadline.at_most(1));
    if (!leader.ok()) continue;  // died just now
    if (!leader->peer_is_same_user()) return Status::system("@" + share->name + " belongs to another user");
    char byte = 0;
    Result<Fd> received = leader->recv_descriptor(&byte, 1, deadline.at_most(3));
    if (!received.ok()) {
      failure = received.status();
      continue;
    }
    THESEUS_TRY(share->adopt(std::move(*received)));
    share->loop->run([&] { share->follow(std::move(*leader)); });
    return done();
  }
  return Status::system(std::string("cannot share ") + kind.what +
                        " with the other processes of this host: " + failure.message());
}

}  // namespace theseus
