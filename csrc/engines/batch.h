// Calls of one communicator that run together: its share of a group, a single send or receive, or an uneven all-to-all.
//
// Collectives run in order, and transfers run beside them. Transfers between two ranks keep their order in each
// direction; transfers with different peers are independent. A batch lives under the communicator's lock, and is used
// in this order: add(), start(), advance() until Done or Failed, finish().
#pragma once

#include <functional>
#include <span>
#include <vector>

#include "engines/comm_parts.h"
#include "engines/peer_transfer.h"
#include "engines/request.h"

namespace theseus {

class Batch {
 public:
  virtual ~Batch() = default;

  Status add(Request request);
  // Lets the sends and receives become a request if they form an all-to-all with those of all other ranks.
  // `begin_request` gives it the id `next_request` and its algorithm.
  using BeginRequest = std::function<Result<AllToAllChoice>()>;
  virtual void allow_request(uint64_t /*next_request*/, const BeginRequest& /*begin_request*/) {}
  // The streams that the calls are queued on; none on the host.
  virtual std::vector<void*> streams() const { return {}; }

  // Does the part that needs no peer. Nothing is queued on a GPU yet, so an error here leaves no kernel waiting.
  Status start();
  virtual Advance advance() = 0;
  // After Blocked: adds what the batch waits for.
  virtual void list_awaited(Awaited& /*awaited*/) {}
  // After Failed.
  const Status& status() const { return status_; }
  // Counts the calls that advance() has not counted.
  void finish(bool succeeded);

 protected:
  explicit Batch(const CommParts& parts) : parts_(parts) {}

  virtual void add_transfer(const PeerTransfer& transfer) = 0;
  // The transfers are those of this request. An engine that cannot relay runs them as they are.
  virtual void set_all_to_all(const AllToAllChoice& /*request*/) {}
  // For an engine that runs relay programs: its scratch memory, and that the next transfers wait for those so far.
  virtual void* relay_scratch() const { return nullptr; }
  virtual void begin_stage() {}
  // For data that this rank sends to itself.
  virtual void add_copy(void* to, const void* from, size_t bytes) = 0;
  virtual void add_stream(void* /*stream*/) {}
  // The engine's share of start().
  virtual Status begin() = 0;

  const CommParts& parts() const { return parts_; }
  const std::vector<Request>& requests() const { return requests_; }
  // The first collective that has not been counted, or null. pop_request() says that it has been now.
  Request* next_request() { return counted_ < requests_.size() ? &requests_[counted_] : nullptr; }
  std::span<Request> open_requests() { return std::span(requests_).subspan(counted_); }  // it and those behind it
  void pop_request() { requests_[counted_++].lease.reset(); }
  // The calls that the transfers and copies belong to.
  const std::vector<CallRecord>& transfer_calls() const { return transfer_calls_; }
  // These calls are one uneven all-to-all of `bytes`, the larger of what this rank sends and receives.
  void record_all_to_all(const AllToAllChoice& request, uint64_t bytes);
  // Some of its traffic has been relayed.
  void record_relay();
  // For the sends and receives of a group.
  uint64_t exchanged_bytes() const { return std::max(sent_bytes_, received_bytes_); }
  Advance fail(const Status& status) {
    status_ = status;
    return Advance::Failed;
  }

 private:
  Status add_point_to_point(const PointToPointCall& call);
  void add_all_to_all(const CheckedAllToAllV& call, const AllToAllChoice& request, const RelayChoice& relayed);
  void add_relays(const CheckedAllToAllV& call, const RelayProgram& program, uint32_t request);
  Status add_copies_to_self();

  const CommParts& parts_;
  std::vector<Request> requests_;
  size_t counted_ = 0;
  std::vector<CallRecord> transfer_calls_;
  uint64_t sent_bytes_ = 0;
  uint64_t received_bytes_ = 0;
  ScheduleOrigin origin_ = ScheduleOrigin::BuiltIn;  // of the schedule of an uneven all-to-all
  std::vector<PointToPointCall> to_self_;
  std::vector<PointToPointCall> from_self_;
  Status status_;
};

}  // namespace theseus
