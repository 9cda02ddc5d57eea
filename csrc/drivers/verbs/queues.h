// Registered memory, completion queues and reliable queue pairs, each released by its destructor. Data moves by RDMA
// writes with an immediate value, which complete at both ends.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>

#include "base/rdma/fabric_classes.h"
#include "drivers/verbs/paths.h"
#include "drivers/verbs/port.h"

namespace theseus::verbs {

// A protection domain: a queue pair reaches only memory that is registered in its own. Copies share it.
class Domain {
 public:
  // The one that all users of the port share.
  Domain(const Port& port) : port_(&port), domain_(std::shared_ptr<void>(), port.domain()) {}  // NOLINT: implicit
  static Result<Domain> make(const Port& port);

  const Port& port() const { return *port_; }
  abi::Domain* get() const { return domain_.get(); }

 private:
  const Port* port_;
  std::shared_ptr<abi::Domain> domain_;
};

// Where a GPU's memory begins in a dma-buf.
struct DmaBuf {
  int fd = -1;  // -1: there is none
  uint64_t offset = 0;
};

class Registration {
 public:
  // Only OrderedWrite does without relaxed ordering on PCIe.
  enum class Access { Read, RemoteWrite, OrderedWrite };
  static Result<std::unique_ptr<Registration>> make(const Domain& domain, void* data, size_t bytes, Access access);
  // Of a GPU's memory: as a dma-buf, else by the module nvidia_peermem. What may be written may also be flushed.
  static Result<std::unique_ptr<Registration>> make_on_device(const Domain& domain, void* data, size_t bytes,
                                                              const DmaBuf& dmabuf, Access access);
  Registration(Domain domain, abi::Memory* memory) : domain_(std::move(domain)), memory_(memory) {}
  ~Registration() { library()->dereg_mr(memory_); }
  Registration(const Registration&) = delete;
  Registration& operator=(const Registration&) = delete;

  const Domain& domain() const { return domain_; }
  uint32_t local_key() const { return memory_->local_key; }
  uint32_t remote_key() const { return memory_->remote_key; }

 private:
  const Domain domain_;
  abi::Memory* const memory_;
};

class CompletionQueue {
 public:
  // `key`: what Port::take_completed() returns for it.
  static Result<std::shared_ptr<CompletionQueue>> make(const Port& port, int entries, uint64_t key);
  explicit CompletionQueue(abi::Queue* queue) : queue_(queue) {}
  ~CompletionQueue() { library()->destroy_cq(queue_); }
  CompletionQueue(const CompletionQueue&) = delete;
  CompletionQueue& operator=(const CompletionQueue&) = delete;

  // Returns the part of `room` that it has filled.
  std::span<abi::Completion> poll(std::span<abi::Completion> room) const;
  // The next completion makes the port's descriptor readable. Those that are there already do not.
  void arm() const { queue_->context->notify(queue_, 0); }
  abi::Queue* get() const { return queue_; }

 private:
  abi::Queue* const queue_;
};

// One end of a queue pair, as the other needs to know it.
struct PairAddress {
  PortAddress port;
  uint32_t number = 0;
  uint32_t psn = 0;  // of its first packet
  bool has_ece = false;
  abi::Ece ece = {};  // what this end offers; once it is connected, what both have
};

struct Write {
  uint64_t id = 0;  // of its completion
  uint32_t immediate = 0;
  abi::Segment from = {};  // of length 0: only the immediate value travels
  uint64_t to = 0;
  uint32_t remote_key = 0;
  bool notifies = true;    // false: it has no immediate value, and no completion at the other end
  bool signalled = true;   // false: it completes here only if it fails, and holds its place until a later one does
  bool is_inline = false;  // the request holds the data, so that the NIC need not fetch it
};

class QueuePair {
 public:
  // Posts its receives, whose completions have `receive_id`.
  static Result<std::shared_ptr<QueuePair>> make(const Domain& domain, std::shared_ptr<CompletionQueue> queue,
                                                 uint32_t sends, uint32_t receives, uint64_t receive_id,
                                                 uint32_t inline_bytes = 0);
  QueuePair(const Domain& domain, std::shared_ptr<CompletionQueue> queue, abi::Pair* pair, const PortAddress& address,
            uint64_t receive_id);
  // The NIC accesses no memory for the pair afterwards.
  ~QueuePair() { library()->destroy_qp(pair_); }
  QueuePair(const QueuePair&) = delete;
  QueuePair& operator=(const QueuePair&) = delete;

  const PairAddress& address() const { return address_; }
  // May block for a second while the kernel resolves the peer's address.
  Status connect(const PairAddress& peer, FabricClass fabric_class);
  Status write(const Write& write);
  // Posts both with one call of the NIC.
  Status write(const Write& first, const Write& second);
  // Reads `into.length` bytes at `from`. Only a pair that is connected to itself allows it.
  Status read(uint64_t id, const abi::Segment& into, uint64_t from, uint32_t remote_key);
  // Replaces receives that have completed.
  Status post_receives(uint32_t count);

 private:
  Status post(abi::SendRequest& request);
  void query_ece();
  Status set_ece(const PairAddress& peer);
  Status modify(abi::PairAttributes attributes, int mask, const std::string& what);

  const Domain domain_;
  const Port& port_;
  const std::shared_ptr<CompletionQueue> queue_;
  abi::Pair* const pair_;
  PairAddress address_;
  const uint64_t receive_id_;
  std::optional<ListedPath> listed_;
};

uint32_t immediate_of(const abi::Completion& completion);
// Of a completion that failed.
Status failure_of(const abi::Completion& completion);

}  // namespace theseus::verbs
