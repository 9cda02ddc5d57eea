// The verbs backend, for RoCE v2 and InfiniBand. stream.h describes its connections.
#pragma once

#include <map>
#include <memory>
#include <optional>
#include <vector>

#include "transport/inbox.h"
#include "transport/verbs/receiver.h"
#include "transport/verbs/sender.h"

namespace theseus {

class VerbsBackend final : public NetBackend {
 public:
  struct Peers {
    std::vector<std::vector<Address>> listeners;  // by rank: where side channels reach it, the control network first
    double patience = 0;                          // see MultiRailOptions
  };
  // For `rank` of a communicator, with one rail for each of `ports`.
  static Result<std::unique_ptr<NetBackend>> open(const CommId& communicator, int rank, Peers peers,
                                                  std::vector<verbs::Port*> ports);
  // What listen() returns for every rail in a process whose server has this address. It serves only for messages.
  static RailAddress address_of(const Address& server) { return server.encode(); }
  ~VerbsBackend() override;

  int rails() const override { return static_cast<int>(domains_.size()); }
  Result<RailAddress> listen(int rail) override;
  Result<std::string> describe_path(const Route& route) const override;
  bool registers_memory() const override { return true; }
  Result<std::unique_ptr<MemoryRegion>> register_memory(const MemoryRange& range) override;
  Status check_gpu_direct(int rail, const std::string& gpu) const override;
  std::unique_ptr<SendConnection> connect(const Route& route, size_t buffer_bytes, double timeout_seconds) override;
  uint64_t arrivals() const override { return inbox_.arrivals(); }
  std::unique_ptr<RecvConnection> accept(int peer, int rail, int channel, size_t buffer_bytes) override;
  void wait_for_arrival(WaitSet& waits) override { waits.readable(inbox_.event()); }
  void reset_arrival_event() override;
  void flush_arrivals() override;
  void linger() override;
  Status status() const override;

 private:
  // By rail, if that has a port. They are the communicator's own, so that its peers cannot use another's keys.
  using Domains = std::vector<std::optional<verbs::Domain>>;

  VerbsBackend(ProcessServer& server, verbs::Service& service, const CommId& communicator, int rank, Peers peers,
               Domains domains, std::shared_ptr<verbs::Wakeup> wakeup);
  // NOLINTNEXTLINE(bugprone-unchecked-optional-access): only rails with a port have connections
  const verbs::Domain& domain_of(int rail) const { return *domains_[static_cast<size_t>(rail)]; }
  Status register_on(int rail, const MemoryRange& range, verbs::RailRegistrations& region) const;
  std::shared_ptr<verbs::SideChannel> make_side_channel(int peer) const;
  // These two run on the watch thread.
  void accept_side_channel(const Hello& hello, Socket socket);
  bool admit(int peer, const std::shared_ptr<verbs::SideChannel>& channel, uint32_t connection,
             const verbs::StreamRequest& request);

  ProcessServer& server_;
  verbs::Service& service_;
  const CommId communicator_;
  const int rank_;
  const Peers peers_;
  const Domains domains_;
  const std::shared_ptr<verbs::NicCopies> copies_ = std::make_shared<verbs::NicCopies>();
  const std::shared_ptr<verbs::Wakeup> wakeup_;
  Inbox<std::unique_ptr<RecvConnection>> inbox_;
  const std::shared_ptr<verbs::WorkingRails> working_;
  std::vector<std::weak_ptr<verbs::StreamSender>> senders_;
  std::map<int, std::shared_ptr<verbs::SideChannel>> outgoing_;  // by peer
  std::map<int, std::shared_ptr<verbs::SideChannel>> incoming_;  // the same; for the watch thread
};

}  // namespace theseus
