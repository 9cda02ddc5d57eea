#include "engines/batch.h"

#include "base/hash.h"

namespace theseus {

Status Batch::add(Request request) {
  if (const auto* call = std::get_if<const PointToPointCall*>(&request.call)) return add_point_to_point(**call);
  if (const auto* call = std::get_if<const CheckedAllToAllV*>(&request.call)) {
    add_all_to_all(**call, request.all_to_all, request.relayed);
  } else if (request.plan != nullptr) {
    requests_.push_back(std::move(request));
  }
  return {};
}

Status Batch::add_point_to_point(const PointToPointCall& call) {
  const int rank = parts_.team.rank;
  add_stream(call.stream);
  transfer_calls_.push_back({Collective::SendRecv, call.bytes(), 0, call.sends ? "send" : "recv"});
  (call.sends ? sent_bytes_ : received_bytes_) += call.bytes();
  parts_.state.calls().enter_transfer(call.sends, call.peer, call.bytes());
  if (call.peer == rank) {
    (call.sends ? to_self_ : from_self_).push_back(call);
    return {};
  }
  if (call.sends) THESEUS_TRY(parts_.departed.check_receiver(call.peer));
  add_transfer({call.sends, call.peer, call.data, call.bytes(), kPointToPointChannel,
                transfer_tag(rank, Collective::SendRecv, call.count, call.type, 0)});
  return {};
}

// A send to and a receive from every other rank, the nearest first.
void Batch::add_all_to_all(const CheckedAllToAllV& call, const AllToAllChoice& request, const RelayChoice& relayed) {
  const int rank = parts_.team.rank;
  const int ranks = parts_.team.ranks;
  const size_t element = size_of(call.type);
  auto* const send = static_cast<uint8_t*>(const_cast<void*>(call.send));
  auto* const recv = static_cast<uint8_t*>(call.recv);
  const auto add_split = [&](bool sends, int peer) {
    const CheckedAllToAllV::Split& split = call.splits[static_cast<size_t>(peer)];
    const size_t count = sends ? split.send_count : split.recv_count;
    void* const data = sends ? send + split.send_offset * element : recv + split.recv_offset * element;
    add_transfer({sends, peer, data, count * element, kCollectiveChannel,
                  transfer_tag(rank, Collective::AllToAllV, count, call.type, request.id)});
  };
  add_stream(call.stream);
  record_all_to_all(request, std::max(call.sent, call.received) * element);
  transfer_calls_.front().timed = relayed.timed;
  set_all_to_all(request);
  if (const CheckedAllToAllV::Split& own = call.splits[static_cast<size_t>(rank)]; own.send_count > 0) {
    add_copy(recv + own.recv_offset * element, send + own.send_offset * element, own.send_count * element);
  }
  if (relayed.program != nullptr) return add_relays(call, *relayed.program, request.id);
  for (int distance = 1; distance < ranks; ++distance) {
    add_split(true, (rank + distance) % ranks);
    add_split(false, (rank + ranks - distance) % ranks);
  }
}

void Batch::add_relays(const CheckedAllToAllV& call, const RelayProgram& program, uint32_t request) {
  const int rank = parts_.team.rank;
  record_relay();
  for (size_t number = 0; number < program.groups(); ++number) {
    begin_stage();
    for (const RelayTransfer& each : program.group(number)) {
      if (each.peer == rank) continue;
      add_transfer({each.sends, each.peer, data_of(each, call, relay_scratch()), each.bytes, kCollectiveChannel,
                    transfer_tag(rank, Collective::AllToAllV, each.bytes, DataType::Uint8, request)});
    }
  }
}

// The built-in choice is named after what it did.
void Batch::record_all_to_all(const AllToAllChoice& request, uint64_t bytes) {
  const bool published = request.schedule != nullptr;
  origin_ = published ? ScheduleOrigin::Context : ScheduleOrigin::BuiltIn;
  transfer_calls_ = {{Collective::AllToAllV, bytes, request.id,
                      published ? request.schedule->name : std::string(name_of(AllToAllAlgorithm::Direct))}};
}

void Batch::record_relay() {
  if (origin_ == ScheduleOrigin::BuiltIn) transfer_calls_.front().schedule = name_of(AllToAllAlgorithm::Relay);
}

Status Batch::start() {
  THESEUS_TRY(add_copies_to_self());
  return begin();
}

// Sends to this rank meet receives from this rank in order. Both must be in one batch, or the first would never end.
Status Batch::add_copies_to_self() {
  if (to_self_.size() != from_self_.size()) {
    return Status::usage("send and recv with the own rank must be in one group: " + std::to_string(to_self_.size()) +
                         " sends meet " + std::to_string(from_self_.size()) + " receives");
  }
  for (size_t i = 0; i < to_self_.size(); ++i) {
    const PointToPointCall& send = to_self_[i];
    const PointToPointCall& recv = from_self_[i];
    if (send.count == recv.count && send.type == recv.type) continue;
    return Status::usage("mismatched calls: this rank sends itself " + std::to_string(send.count) + " " +
                         name_of(send.type) + " and receives " + std::to_string(recv.count) + " " + name_of(recv.type));
  }
  for (size_t i = 0; i < to_self_.size(); ++i) add_copy(from_self_[i].data, to_self_[i].data, to_self_[i].bytes());
  return {};
}

void Batch::finish(bool succeeded) {
  Telemetry& telemetry = parts_.telemetry;
  for (; next_request() != nullptr; pop_request()) telemetry.count_failure(next_request()->signature().collective);
  for (const CallRecord& call : transfer_calls_) {
    succeeded ? telemetry.count(call.collective, call.bytes) : telemetry.count_failure(call.collective);
    if (call.collective != Collective::AllToAllV || call.bytes == 0) continue;
    // No rank knows the total size, so each reports its own as if all had it.
    telemetry.report_selection(call.collective, call.bytes * parts_.team.ranks,
                               {hash_bytes(call.schedule.data(), call.schedule.size()), call.schedule, origin_},
                               call.id);
  }
}

}  // namespace theseus
