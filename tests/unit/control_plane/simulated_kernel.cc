#include "unit/control_plane/simulated_kernel.h"

#include <algorithm>
#include <cerrno>
#include <cmath>

namespace theseus::simulated {
namespace {

// Linux's values.
constexpr double kFirstResendSeconds = 0.2;
constexpr double kFirstSynSeconds = 1;
constexpr int kMostLosses = 8;  // of a socket without a descriptor
constexpr size_t kSendBufferBytes = 64 << 10;

uint64_t nanoseconds(double seconds) { return static_cast<uint64_t>(seconds * 1e9); }

int fail(int error) {
  errno = error;
  return -1;
}

void join(const std::shared_ptr<Tcp>& one, const std::shared_ptr<Tcp>& other) {
  one->state = other->state = Tcp::State::Connected;
  one->peer = other;
  other->peer = one;
  other->ip = one->ip.other_end();
}

}  // namespace

sockaddr_in Ip::to_sockaddr() const {
  sockaddr_in address{};
  address.sin_family = AF_INET;
  address.sin_port = htons(1);
  address.sin_addr.s_addr = htonl(static_cast<uint32_t>((10 << 24) + (rail << 16) + (rank << 8) + (at_hub ? 1 : 2)));
  return address;
}

Ip Ip::of(const sockaddr_in& address) {
  const uint32_t ip = ntohl(address.sin_addr.s_addr);
  return {static_cast<int>(ip >> 16U & 255U), static_cast<int>(ip >> 8U & 255U), (ip & 255U) == 1};
}

Kernel& Kernel::get() {
  static auto* const kernel = new Kernel;
  return *kernel;
}

void Kernel::after(double seconds, std::function<void()> event) {
  events_.emplace(now_ + nanoseconds(seconds), std::move(event));
}

bool Kernel::run(double seconds, const std::function<bool()>& done) {
  return run_until(now_ + nanoseconds(seconds), done);
}

bool Kernel::run_until(uint64_t time, const std::function<bool()>& done) {
  until_ = time;
  done_ = &done;
  try {
    watch_thread();
  } catch (const Yield&) {
    done_ = nullptr;
  }
  return done();
}

void Kernel::sleep_until(uint64_t time, const std::function<bool()>& done) {
  if (time < std::min(timeout_, next_event())) advance(time);
  if (is_woken || now_ < time) run_until(time, done);
}

void Kernel::spin_until(uint64_t time) {
  bool was_woken = false;
  for (; now_ < time; advance(time)) was_woken |= std::exchange(is_woken, false);
  is_woken |= was_woken;
}

// Stops early when the event loop is woken.
void Kernel::advance(uint64_t limit) {
  while (hardware != nullptr && !is_woken) {
    const uint64_t due = hardware->due();
    if (due > limit) break;
    now_ = std::max(now_, due);
    hardware->run_next();
  }
  if (!is_woken) now_ = std::max(now_, limit);
}

void Kernel::block(double seconds, const std::function<bool()>& done) {
  if (callers.empty()) {
    run(seconds, done);
    return;
  }
  const auto call = std::move(callers.front());
  callers.pop_front();
  call();
}

void Kernel::start_anew(double longest_timeout) {
  mute.clear();
  run(longest_timeout);  // silence counts only while the loop runs
  for (int round = 0; round < 2; ++round) {
    now_ += nanoseconds(1000);
    run(1);
  }
  now_ += nanoseconds(1);
  run(0);
  dead_.clear();
  events_.clear();
  began_ = now_;
  digest = 0;
}

std::vector<std::shared_ptr<Tcp>> Kernel::connections(int rank) const {
  std::vector<std::shared_ptr<Tcp>> found;
  for (const auto& [fd, end] : sockets_) {
    if (end->state == Tcp::State::Connected && end->ip.rank == rank) found.push_back(end);
  }
  return found;
}

void Kernel::reset(Tcp& end) {
  if (end.state != Tcp::State::Connected) return;
  end.state = Tcp::State::Ended;
  end.error = end.got_end ? EPIPE : ECONNRESET;
}

void Kernel::kill(int host) {
  for (auto& [fd, end] : sockets_) {
    if (end->state != Tcp::State::Connected || end->ip.rank == 0 || end->ip.host() != host) continue;
    end->closed = true;
    schedule(end, latency);
    // Its code runs on in this process, but nothing that it does has an effect.
    end = std::make_shared<Tcp>(*end);
    end->closed = false;
    end->forgotten = true;
  }
  dead_.insert(host);
}

int Kernel::open(std::shared_ptr<Tcp> socket) {
  if (sockets_.size() >= most_sockets) return fail(EMFILE);
  int fd = kFirstDescriptor;
  while (sockets_.contains(fd)) ++fd;
  sockets_[fd] = std::move(socket);
  return fd;
}

void Kernel::open_pair(int* ends) {
  ends[0] = open();
  ends[1] = open();
  join(sockets_[ends[0]], sockets_[ends[1]]);
}

void Kernel::listen(int fd) {
  at(fd).state = Tcp::State::Listening;
  listeners_[at(fd).ip] = sockets_[fd];
}

int Kernel::connect(int fd, Ip to) {
  at(fd).ip = to.other_end();
  at(fd).state = Tcp::State::Connecting;
  schedule(sockets_[fd], 2 * latency);
  return fail(EINPROGRESS);
}

int Kernel::accept(int fd) {
  auto& queue = at(fd).to_accept;
  if (queue.empty()) return fail(EAGAIN);
  const int accepted = open(queue.front());
  if (accepted >= 0) queue.pop_front();
  return accepted;
}

ssize_t Kernel::send(int fd, const char* data, size_t bytes) {
  Tcp& end = at(fd);
  if (end.state != Tcp::State::Connected) return fail(end.error != 0 ? std::exchange(end.error, 0) : EPIPE);
  bytes = std::min(bytes, kSendBufferBytes - end.unacknowledged.size());
  if (bytes == 0) return fail(EAGAIN);
  end.unacknowledged.append(data, bytes);
  schedule(sockets_[fd], latency);
  return static_cast<ssize_t>(bytes);
}

ssize_t Kernel::recv(int fd, char* data, size_t bytes) {
  Tcp& end = at(fd);
  bytes = end.unread.copy(data, bytes);
  end.unread.erase(0, bytes);
  for (const uint64_t part : {now_ - began_, static_cast<uint64_t>(fd), uint64_t{bytes}}) digest = digest * 31 + part;
  if (bytes > 0 || end.got_end) return static_cast<ssize_t>(bytes);
  if (end.error != 0) return fail(std::exchange(end.error, 0));
  return end.state == Tcp::State::Ended ? 0 : fail(EAGAIN);
}

void Kernel::shut_down(int fd) {
  at(fd).is_shut_down = true;
  schedule(sockets_[fd], latency);
}

void Kernel::close(int fd) {
  const std::shared_ptr<Tcp> end = sockets_.extract(fd).mapped();
  watches_.erase(fd);
  end->closed = true;
  if (end->state != Tcp::State::Connected) return;
  if (!end->resets_on_close && end->unread.empty()) return schedule(end, latency);
  end->state = Tcp::State::Ended;
  if (!passes(*end, end->ip)) return;  // nobody sends a reset twice
  after(latency, [weak = end->peer] {
    if (const auto peer = weak.lock()) reset(*peer);
  });
}

bool Kernel::passes(const Tcp& from, Ip ip) const { return !from.forgotten && !mute.contains(ip); }

void Kernel::schedule(const std::shared_ptr<Tcp>& end, double seconds) {
  if (std::exchange(end->is_scheduled, true)) return;
  after(seconds, [this, end] {
    end->is_scheduled = false;
    if (end->state == Tcp::State::Connecting && !end->closed) return handshake(end);
    if (end->state == Tcp::State::Connected) transmit(end);
  });
}

void Kernel::handshake(const std::shared_ptr<Tcp>& end) {
  const Ip to = end->ip.other_end();
  if (mute.contains(end->ip) || mute.contains(to) || dead_.contains(end->ip.host())) {
    return schedule(end, std::ldexp(kFirstSynSeconds, std::min(end->losses++, kMostLosses)));
  }
  end->losses = 0;
  if (refuses || dead_.contains(to.host())) {
    end->state = Tcp::State::Ended;
    end->error = ECONNREFUSED;
    return;
  }
  join(end, listeners_.at(to)->to_accept.emplace_back(std::make_shared<Tcp>()));
}

// Bytes arrive if the way there works, but only the way back acknowledges them.
void Kernel::transmit(const std::shared_ptr<Tcp>& end) {
  const bool arrives = passes(*end, end->ip);
  const bool is_answered = arrives && passes(*end, end->ip.other_end());
  const std::shared_ptr<Tcp> peer = end->peer.lock();
  const size_t bytes = std::min(end->unacknowledged.size(), std::max(flight_bytes, end->delivered));
  if (peer == nullptr || peer->state == Tcp::State::Ended || (peer->closed && bytes > 0)) {
    if (arrives && peer != nullptr) reset(*peer);
    if (is_answered) return reset(*end);
  } else if (arrives) {
    peer->unread.append(end->unacknowledged, end->delivered, bytes - end->delivered);
    end->delivered = bytes;
    peer->got_end = (end->closed || end->is_shut_down) && bytes == end->unacknowledged.size();
  }
  if (is_answered) {
    end->unacknowledged.erase(0, std::exchange(end->delivered, 0));
    end->losses = 0;
    end->heard_at = now_;
    if (!end->unacknowledged.empty()) schedule(end, latency);
  } else if (!end->closed || end->losses < kMostLosses) {
    schedule(end, std::ldexp(kFirstResendSeconds, std::min(end->losses++, kMostLosses)));
  }
}

void Kernel::watch(int fd, const epoll_event* event) {
  watches_.erase(fd);
  if (event != nullptr && owns(fd)) watches_[fd] = {*event, &sockets_.at(fd)};
}

uint32_t Kernel::events_of(const Tcp& end, uint32_t wanted) {
  if (end.state == Tcp::State::Ended) return wanted | EPOLLHUP;
  uint32_t events = 0;
  if (!end.unread.empty() || end.got_end || !end.to_accept.empty()) events |= EPOLLIN;
  if (end.state == Tcp::State::Connected && end.unacknowledged.size() < kSendBufferBytes) events |= EPOLLOUT;
  return events & wanted;
}

int Kernel::ready(epoll_event* events, int most) {
  int count = 0;
  for (const auto& [fd, watch] : watches_) {
    const uint32_t found = events_of(**watch.socket, watch.event.events);
    if (found != 0 && count < most) events[count++] = {found, watch.event.data};
  }
  return count;
}

int Kernel::epoll_wait(epoll_event* events, int most, int milliseconds) {
  timeout_ = milliseconds < 0 ? UINT64_MAX : now_ + static_cast<uint64_t>(milliseconds) * 1'000'000;
  for (;;) {
    const int count = ready(events, most);
    if (std::exchange(is_woken, false) || count > 0 || now_ >= timeout_) return count;
    if (now_ >= until_ || (*done_)()) throw Yield();
    advance(std::min({timeout_, until_, next_event()}));
    while (!events_.empty() && events_.begin()->first <= now_) events_.extract(events_.begin()).mapped()();
  }
}

}  // namespace theseus::simulated
