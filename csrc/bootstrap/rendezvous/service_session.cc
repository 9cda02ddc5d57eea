#include "bootstrap/rendezvous/service_session.h"

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <mutex>
#include <utility>

#include "base/env.h"
#include "base/os/interrupt.h"
#include "bootstrap/frame_session.h"
#include "bootstrap/rendezvous/rendezvous_wire.h"

namespace theseus {

struct ServiceSession::Shared {
  // The protocol has no more, so further ones are a stranger's.
  static constexpr size_t kMostAnswers = 2;
  static constexpr size_t kMostListings = 16;

  void take(Result<Frame> answer) {
    const std::lock_guard lock(mutex);
    if (answers.size() < kMostAnswers) answers.push_back(std::move(answer));
    changed.notify_all();
  }

  void on_frame(const Frame& frame, const Id128& key, const Id128& random) {
    if (frame.type != kRendezvousListeners) return take(frame);
    if (!has_valid_signature(kRendezvousListeners, key, random, frame.payload)) return;
    admitted = true;
    const Result<std::vector<Address>> listeners = decode_addresses(signed_message(frame.payload));
    if (listeners.ok() && ++listings <= kMostListings) session->add_addresses(*listeners);
  }

  std::atomic<bool> admitted{false};
  size_t listings = 0;
  std::shared_ptr<FrameSession> session;  // for the watch thread
  std::mutex mutex;
  std::condition_variable changed;
  std::deque<Result<Frame>> answers;
};

ServiceSession::ServiceSession(ProcessServer& server, const Hello& hello, Socket socket,
                               const std::vector<Address>& addresses, const Id128& key, const Id128& random,
                               size_t max_frame_bytes)
    : loop_(server.loop()), shared_(std::make_shared<Shared>()) {
  FrameSession::Options options;
  options.addresses = {socket.remote_address()};
  for (const Address& address : addresses) options.addresses.push_back(address.on_link_of(socket.remote_address()));
  options.max_frame_bytes = max_frame_bytes;
  options.max_kept_bytes = SIZE_MAX;
  options.timeout = settings::heartbeat_timeout();
  options.on_frame = [shared = shared_, key, random](const Frame& frame) { shared->on_frame(frame, key, random); };
  options.on_heartbeat = [] {};
  options.on_end = [shared = shared_](FrameSession::End, const std::string& why) { shared->take(Status::remote(why)); };
  loop_.run([&] { shared_->session = FrameSession::dial(server, hello, std::move(socket), std::move(options)); });
}

ServiceSession::~ServiceSession() {
  loop_.run([this] { std::exchange(shared_->session, nullptr)->close(); });
}

void ServiceSession::send(uint32_t type, std::string payload) {
  loop_.run([&] { shared_->session->send(type, std::move(payload)); });
}

bool ServiceSession::is_admitted() const { return shared_->admitted; }

Result<Frame> ServiceSession::receive(const Deadline& deadline) {
  std::unique_lock lock(shared_->mutex);
  while (shared_->answers.empty()) {
    if (deadline.expired()) {
      lock.unlock();
      std::string tried;
      loop_.run([&] { tried = shared_->session->attempts_text(); });
      const Status late = deadline.status("waiting for the process that serves this communicator's start");
      return Status(late.code(), late.message() + tried);
    }
    const int milliseconds = deadline.at_most(kInterruptPollMs * 1e-3).poll_milliseconds();
    shared_->changed.wait_for(lock, std::chrono::milliseconds(milliseconds));
    lock.unlock();
    if (poll_interrupt()) return interrupted_status();
    lock.lock();
  }
  Result<Frame> answer = std::move(shared_->answers.front());
  shared_->answers.pop_front();
  return answer;
}

}  // namespace theseus
