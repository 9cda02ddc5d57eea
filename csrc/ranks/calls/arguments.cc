#include "ranks/calls/arguments.h"

#include "schedule/places.h"

namespace theseus {
namespace {

bool overlap(const void* a, size_t a_bytes, const void* b, size_t b_bytes) {
  const auto x = reinterpret_cast<uintptr_t>(a);
  const auto y = reinterpret_cast<uintptr_t>(b);
  return x < y + b_bytes && y < x + a_bytes && a_bytes > 0 && b_bytes > 0;
}

size_t bytes_of_blocks(const CollectiveCall& call, int blocks) {
  return call.count * size_of(call.type) * static_cast<size_t>(blocks);
}

Status overlap_error(Collective collective) {
  switch (collective) {
    case Collective::AllReduce:
    case Collective::Broadcast:
    case Collective::Reduce:
      return Status::argument("sendbuff and recvbuff overlap in part: they must be equal (in place) or apart");
    case Collective::AllGather:
    case Collective::Gather:
      return Status::argument("sendbuff overlaps recvbuff: in place means sendbuff = recvbuff + rank * count");
    case Collective::ReduceScatter:
    case Collective::Scatter:
      return Status::argument("recvbuff overlaps sendbuff: in place means recvbuff = sendbuff + rank * count");
    default:
      return Status::argument("sendbuff and recvbuff overlap: " + std::string(name_of(collective)) +
                              " has no in-place form");
  }
}

Status check_rank(const char* role, int rank, int ranks) {
  if (rank >= 0 && rank < ranks) return {};
  return Status::argument(role + (" " + std::to_string(rank)) + " is not a rank of this communicator of " +
                          std::to_string(ranks));
}

}  // namespace

Status check_datatype(DataType type) {
  if (static_cast<int>(type) < kDataTypes) return {};
  return Status::argument("datatype " + std::to_string(static_cast<int>(type)) + " does not exist (0 to 11 do)");
}

bool buffers_are_valid(const CollectiveCall& call, size_t input_bytes, size_t output_bytes, int rank) {
  if ((call.send == nullptr && input_bytes > 0) || (call.recv == nullptr && output_bytes > 0)) return false;
  if (!overlap(call.send, input_bytes, call.recv, output_bytes)) return true;
  const auto* send = static_cast<const uint8_t*>(call.send);
  const auto* recv = static_cast<const uint8_t*>(call.recv);
  switch (call.collective) {
    case Collective::AllReduce:
    case Collective::Broadcast:
    case Collective::Reduce: return send == recv;
    case Collective::AllGather:
    case Collective::Gather: return send == recv + static_cast<size_t>(rank) * input_bytes;
    case Collective::ReduceScatter:
    case Collective::Scatter: return recv == send + static_cast<size_t>(rank) * output_bytes;
    default: return false;
  }
}

std::optional<bool> is_in_place(const CollectiveCall& call, const BufferShape& shape) {
  const size_t input = bytes_of_blocks(call, shape.input_blocks);
  const size_t output = bytes_of_blocks(call, shape.output_blocks);
  if (input == 0 || output == 0) return std::nullopt;
  return overlap(call.send, input, call.recv, output);
}

Status check_arguments(const CollectiveCall& call, const BufferShape& shape, int rank, int ranks) {
  THESEUS_TRY(check_datatype(call.type));
  if (is_rooted(call.collective)) THESEUS_TRY(check_rank("root", call.root, ranks));
  if (call.count == 0) return {};
  if (size_t bytes = 0; __builtin_mul_overflow(call.count, size_of(call.type) * static_cast<size_t>(ranks), &bytes)) {
    return Status::argument("count " + std::to_string(call.count) + " is larger than any memory");
  }
  if (shape.input_blocks > 0 && call.send == nullptr) return Status::argument("sendbuff is NULL, but count is not 0");
  if (shape.output_blocks > 0 && call.recv == nullptr) return Status::argument("recvbuff is NULL, but count is not 0");
  const size_t input = bytes_of_blocks(call, shape.input_blocks);
  const size_t output = bytes_of_blocks(call, shape.output_blocks);
  if (call.send == call.recv && call.options != nullptr && call.options->exchanges_in_place) return {};
  return buffers_are_valid(call, input, output, rank) ? Status() : overlap_error(call.collective);
}

Status check_arguments(const PointToPointCall& call, int ranks) {
  THESEUS_TRY(check_datatype(call.type));
  THESEUS_TRY(check_rank("peer", call.peer, ranks));
  if (call.count > 0 && call.data == nullptr) return Status::argument("the buffer is NULL, but count is not 0");
  return {};
}

Result<CheckedAllToAllV> check_arguments(const AllToAllVCall& call, int ranks) {
  THESEUS_TRY(check_datatype(call.type));
  if (call.send_counts == nullptr || call.recv_counts == nullptr || call.send_offsets == nullptr ||
      call.recv_offsets == nullptr) {
    return Status::argument("all-to-all with uneven splits needs counts and offsets");
  }
  CheckedAllToAllV checked{call.send, call.recv, call.type, call.stream, {}};
  checked.on_gpu = call.on_gpu;
  checked.splits.reserve(static_cast<size_t>(ranks));
  for (int peer = 0; peer < ranks; ++peer) {
    if (call.send_counts[peer] > 0 && call.send == nullptr) {
      return Status::argument("sendbuff is NULL, but there is something to send");
    }
    if (call.recv_counts[peer] > 0 && call.recv == nullptr) {
      return Status::argument("recvbuff is NULL, but there is something to receive");
    }
    checked.splits.push_back(
        {call.send_counts[peer], call.send_offsets[peer], call.recv_counts[peer], call.recv_offsets[peer]});
    checked.sent += call.send_counts[peer];
    checked.received += call.recv_counts[peer];
  }
  return checked;
}

}  // namespace theseus
