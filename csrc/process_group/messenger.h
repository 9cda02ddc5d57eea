// Drives a group's mailbox over the side links of its communicator, and fails what waits for a rank that has left.
//
// A caller that finds the mailbox free moves its own message as far as it goes. The thread, which starts with the first
// message that has to wait, does the rest, and sleeps while nothing is posted.
#pragma once

#include <thread>

#include "priority/coflow.h"
#include "process_group/mailbox.h"
#include "runtime/side_links.h"

namespace theseus::pg {

class Messenger final : private Mailbox::Transport {
 public:
  // `timeout`: seconds, see Group::set_timeout. Both arguments stay valid until close().
  Messenger(Communicator& communicator, const std::atomic<double>& timeout);

  int rank() const { return rank_; }
  int size() const { return size_; }
  // Seconds; negative: none.
  double timeout() const { return timeout_ > 0 ? timeout_.load() : -1; }

  void post(Posted posted);
  // Ends the receives with `tag` that no message has matched, or all such receives.
  void cancel_receives(std::optional<int> tag);
  void bind_coflow(CoflowType type) { coflow_type_ = type; }

  bool sending() const { return sending_; }
  // Waits for outstanding sends for as long as they make progress. Returns false if some have not been received.
  bool finish_sends();
  // Fails all that is posted, now and later, and ends the thread. Idempotent.
  // `delivers`: first waits until the messages of ended sends have reached their hosts.
  void close(const Status& why, bool delivers);

 private:
  struct Queued {
    Posted posted;
    CoflowTag coflow;  // of the thread that posted it
  };

  SendTransfer send(int peer, const void* data, size_t bytes, const SignatureTag& tag) override {
    return side_.routes.send(peer, 0, data, bytes, tag);
  }
  RecvTransfer receive(int peer, void* data, size_t bytes, const SignatureTag& tag) override {
    return side_.routes.receive(peer, 0, data, bytes, tag);
  }

  void serve();
  void pause(uint64_t idle_ns);
  // These need `driving_`.
  bool step();
  bool take_queued();
  bool move();
  void follow_departures(size_t known);
  void record_wait(uint64_t now);
  void check_timeout(uint64_t now);
  void fail(const Status& why);

  Communicator& communicator_;
  const std::atomic<double>& timeout_;
  const int rank_;
  const int size_;
  const SideLinks side_;
  std::atomic<CoflowType> coflow_type_{CoflowType::None};

  std::mutex driving_;  // guards the links and what follows; taken before `mutex_`
  Mailbox mailbox_;
  Status failure_;
  size_t departures_seen_ = 0;
  uint64_t next_check_ns_ = 0;
  bool waits_ = false;                    // as recorded for `theseus diagnose`
  std::atomic<uint64_t> moved_at_ns_{0};  // when a message last moved
  std::atomic<bool> sending_{false};      // Mailbox::sending() as of the last step

  std::mutex mutex_;  // guards what follows
  std::condition_variable changed_;
  std::vector<Queued> queued_;
  std::vector<std::optional<int>> cancelled_;  // tags
  bool wanted_ = false;                        // the thread has work
  Status closed_;
  std::thread thread_;
};

}  // namespace theseus::pg
