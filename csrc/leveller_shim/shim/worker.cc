#include "leveller_shim/shim/worker.h"

#include <poll.h>
#include <pthread.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <csignal>
#include <cstdlib>
#include <cstring>
#include <mutex>
#include <system_error>
#include <thread>

#include "base/clock.h"
#include "base/os/fork.h"
#include "base/settings/file.h"

namespace theseus::rdma {
namespace {

constexpr int64_t kRetryNs = 1'000'000'000;  // between two attempts to reach an agent
constexpr int64_t kStepNs = 50'000;          // between two steps of a change
// A long queue drains for seconds: the steps are a part of the time since the last message, up to a limit.
constexpr int64_t kStepsInWait = 16, kLongestStepNs = 2'000'000;

std::atomic<int> wake_descriptor{-1};

int64_t now() { return static_cast<int64_t>(now_ns()); }

// Not by settings(), which would repeat the library's warnings in a program that has both.
const FabricClasses& site_classes() {
  static const auto& table = *new FabricClasses([] {
    constexpr const char* kName = "THESEUS_IB_CLASSES";
    std::vector<std::string> warnings;
    const char* const text = std::getenv(kName);
    return FabricClasses::parse_or_warn(text != nullptr ? text : read_settings_files(warnings)[kName]);
  }());
  return table;
}

FabricClass class_for(const QueuePair& pair, uint32_t priority) {
  return priority == kOwnClass ? pair.own_class() : site_classes().of(static_cast<uint8_t>(priority), pair.own_class());
}

// Several priorities may have one class, so the one that was asked for comes first.
uint32_t priority_of(const QueuePair& pair, uint32_t asked) {
  if (site_classes().count() == 0) return kOwnClass;
  for (const uint32_t priority : {asked, kOwnClass, 0U, 8U, 16U, 24U, 32U, 40U}) {
    if (class_for(pair, priority) == pair.fabric_class()) return priority;
  }
  return kOwnClass;
}

// False if the device does not report it.
bool describe(const Context& context, const QueuePair& pair, PairFrame& made) {
  const ibv_ah_attr& address = pair.address();
  ibv_gid own{};
  if (address.is_global == 0 ||
      context.library().query_gid(context.handle(), address.port_num, address.grh.sgid_index, &own) != 0) {
    return false;
  }
  std::copy(std::begin(own.raw), std::end(own.raw), made.own.gid.begin());
  std::copy(std::begin(address.grh.dgid.raw), std::end(address.grh.dgid.raw), made.peer.gid.begin());
  made.own.number = pair.qp()->qp_num;
  made.peer.number = pair.peer();
  made.source_port = source_port(address.grh.flow_label, made.own.number, made.peer.number);
  made.priority = priority_of(pair, kOwnClass) << 2;
  made.own_class = kOwnClass << 2;
  made.refusal = static_cast<uint32_t>(pair.refusal());
  return true;
}

template <typename Frame>
bool parse(const std::byte* payload, size_t size, Frame& frame) {
  if (size != sizeof frame) return false;
  std::memcpy(&frame, payload, size);
  return true;
}

}  // namespace

void Worker::start() {
  static std::once_flag once;
  std::call_once(once, [] {
    arm_fork_guard();
    auto* const worker = new Worker;  // never destroyed: the thread outlives static destructors
    worker->woken_ = Fd(eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK));
    if (!worker->woken_) return;
    wake_descriptor.store(worker->woken_.get());
    // The program's signals are not for this thread.
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    try {
      std::thread([worker] { worker->run(); }).detach();
    } catch (const std::system_error&) {
      wake_descriptor.store(-1);  // no thread to be had: classes stay as they are
    }
    pthread_sigmask(SIG_SETMASK, &before, nullptr);
  });
}

void Worker::wake() {
  const int descriptor = wake_descriptor.load(std::memory_order_acquire);
  if (descriptor < 0 || is_forked_child()) return;
  const uint64_t one = 1;
  [[maybe_unused]] const ssize_t done = write(descriptor, &one, sizeof one);
}

void Worker::run() {
  pthread_setname_np(pthread_self(), "leveller-rdma");
  for (bool busy = false;;) {
    bool changed = sleep(busy);
    if (!agent_.connected() && now() >= try_at_) {
      told_.clear();
      try_at_ = now() + kRetryNs;
      changed = agent_.connect();
    }
    if (changed) tell();
    agent_.receive([this](FrameType type, const std::byte* payload, size_t size) { take(type, payload, size); });
    busy = advance();
    agent_.flush();
  }
}

bool Worker::sleep(bool busy) {
  pollfd looked_at[2] = {{woken_.get(), POLLIN, 0}, {agent_.descriptor(), POLLIN, 0}};
  if (agent_.full()) looked_at[1].events |= POLLOUT;
  const int64_t most = busy ? std::clamp((now() - heard_at_) / kStepsInWait, kStepNs, kLongestStepNs) : kRetryNs;
  const timespec time{most / 1'000'000'000, most % 1'000'000'000};
  const bool forever = !busy && agent_.connected();
  (void)ppoll(looked_at, agent_.connected() ? 2 : 1, forever ? nullptr : &time, nullptr);
  uint64_t count = 0;
  return read(woken_.get(), &count, sizeof count) > 0;
}

void Worker::tell() {
  if (!agent_.connected()) return;
  std::map<Place, PairFrame> there;
  Context::for_each([&](Context& context) {
    for (const auto& [number, pair] : context.device().pairs()) {
      if (!pair->connected()) continue;
      const Place place{context.id(), number};
      PairFrame frame{};
      const auto before = told_.find(place);
      if (before != told_.end() && before->second.peer.number == pair->peer()) {
        there.insert(*before);
      } else if (describe(context, *pair, frame)) {
        there.emplace(place, frame);
      }
    }
  });
  for (const auto& [place, frame] : told_) {
    const auto now = there.find(place);
    if (now == there.end() || now->second != frame) agent_.send(FrameType::kGone, frame.own);
  }
  for (const auto& [place, frame] : there) {
    const auto before = told_.find(place);
    if (before == told_.end() || before->second != frame) agent_.send(FrameType::kPair, frame);
  }
  told_ = std::move(there);
  std::erase_if(asked_, [this](const auto& each) { return !told_.contains(each.first); });
}

const PairFrame* Worker::told(const Context& context, uint32_t number) const {
  const auto found = told_.find({context.id(), number});
  return found == told_.end() ? nullptr : &found->second;
}

void Worker::take(FrameType type, const std::byte* payload, size_t size) {
  MarkFrame mark{};
  PeerFrame peer{};
  const bool marks = type == FrameType::kMark && parse(payload, size, mark) && mark.priority <= kOwnClass;
  const bool tells = type == FrameType::kPeer && parse(payload, size, peer);
  if (!marks && !tells) return;
  heard_at_ = now();
  const Endpoint meant = marks ? mark.pair : Endpoint{peer.to, peer.message.to};
  Context::for_each([&](Context& context) {
    const PairFrame* const known = told(context, meant.number);
    if (known == nullptr || known->own != meant) return;
    QueuePair* const pair = context.device().find(meant.number);
    if (pair == nullptr) return;
    if (tells) {
      if (known->peer.gid == peer.from) pair->receive(peer.message, now());
      return;
    }
    Outputs out;
    asked_[{context.id(), meant.number}] = mark.priority;
    context.device().request(meant.number, class_for(*pair, mark.priority), now(), out);
    say(context, out);
  });
}

bool Worker::advance() {
  bool busy = false;
  Context::for_each([&](Context& context) {
    if (!context.device().busy()) return;
    Outputs out;
    context.device().advance(now(), out);
    say(context, out);
    busy |= context.device().busy();
  });
  return busy;
}

void Worker::say(Context& context, const Outputs& out) {
  for (const Message& message : out.messages) {
    if (const PairFrame* const known = told(context, message.from); known != nullptr) {
      agent_.send(FrameType::kPeer, PeerFrame{known->own.gid, known->peer.gid, message});
    }
  }
  for (const Marked& marked : out.marked) {
    const PairFrame* const known = told(context, marked.qp);
    const QueuePair* const pair = context.device().find(marked.qp);
    if (known == nullptr || pair == nullptr) continue;
    const uint32_t asked = asked_.try_emplace({context.id(), marked.qp}, kOwnClass).first->second;
    const bool lacks_table = marked.error == 0 && asked != kOwnClass && site_classes().count() == 0;
    agent_.send(FrameType::kMarked, MarkedFrame{known->own, priority_of(*pair, asked) << 2,
                                                static_cast<uint32_t>(lacks_table ? ENODATA : marked.error)});
  }
}

}  // namespace theseus::rdma
