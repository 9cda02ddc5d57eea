#include "process_group/reconfiguration.h"

#include <atomic>
#include <cerrno>
#include <cstring>

#include "bootstrap/process_server.h"
#include "bootstrap/rendezvous/rendezvous.h"
#include "bootstrap/rendezvous/unique_id.h"

namespace theseus::pg {
namespace {

constexpr double kKnockSeconds = 0.1;
constexpr int kRefusalsOfEndedProcess = 2;  // one may come from a moment's overload

class UnjoinedGroup final : public Group {
 public:
  UnjoinedGroup(int size, int rank, double timeout) : size_(size), rank_(rank), timeout_(timeout) {}

  int rank() const override { return rank_; }
  int size() const override { return size_; }
  void set_timeout(double seconds) override { timeout_ = seconds; }
  double timeout() const override { return timeout_; }

  Started start(Call call) override {
    if (call.on_end) call.on_end(refusal(), kAnySource);
    return {nullptr, refusal()};
  }
  Error monitored_barrier(double /*seconds*/, bool /*wait_all_ranks*/) override { return refusal(); }
  Error bind_coflow(std::string_view /*type*/) override { return refusal(); }

  std::shared_ptr<void> allocate(size_t /*bytes*/) override { return nullptr; }
  void begin_batch() override {}
  void shutdown() override {}
  void abort() override {}

 private:
  static Error refusal() {
    return {Error::Kind::Backend,
            std::string("this process group has no members yet: with enable_reconfigure, call reconfigure first")};
  }

  const int size_;
  const int rank_;
  std::atomic<double> timeout_;
};

}  // namespace

std::shared_ptr<Group> unjoined_group(int size, int rank, double timeout) {
  return std::make_shared<UnjoinedGroup>(size, rank, timeout);
}

Result<UniqueId> id_served_by(const UniqueId& member, std::string_view label) {
  const Result<IdContent> content = decode_unique_id(member);
  if (!content.ok()) return content.status();
  return derive_unique_id(derive_id(content->nonce, label), content->addresses);
}

Result<bool> has_ended(const UniqueId& member) {
  const Result<IdContent> content = decode_unique_id(member);
  if (!content.ok()) return content.status();
  // Only the control address counts: a firewall may refuse connections on a rail.
  const std::vector<Address> control(content->addresses.begin(),
                                     content->addresses.begin() + (content->addresses.empty() ? 0 : 1));
  Hello hello;
  hello.communicator = random_id();
  hello.purpose = Purpose::Rendezvous;
  for (int knock = 0; knock < kRefusalsOfEndedProcess; ++knock) {
    const Result<Socket> socket = ProcessServer::connect(control, hello, Deadline::after(kKnockSeconds));
    if (socket.ok() || socket.status().message().find(std::strerror(ECONNREFUSED)) == std::string::npos) return false;
  }
  return true;
}

}  // namespace theseus::pg
