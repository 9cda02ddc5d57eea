// What the host lays out in memory and kernels read: plain structs, the same for g++, NVRTC and the emulator, so this
// file includes nothing. Names follow schedule/plan.h and engines/program/shape.h; enumerations have their values.
//
// Unless noted otherwise, pointers name the rank's device memory, which is zeroed before its first use. Several ranks
// may share a device or a process; no two ranks share a struct.
#pragma once

// Of what host and device both call.
#if defined(__CUDACC__)
#define THESEUS_BOTH __host__ __device__
#else
#define THESEUS_BOTH
#endif

namespace theseus::device {

using U8 = unsigned char;
using U16 = unsigned short;
using U32 = unsigned int;
using U64 = unsigned long long;
using I32 = int;
static_assert(sizeof(U16) == 2 && sizeof(U32) == 4 && sizeof(U64) == 8 && sizeof(void*) == 8);

// Vectors are this long; slots, lines, scratch and its strides are aligned to it. User buffers need no more than their
// element's alignment.
inline constexpr U32 kVectorBytes = 16;

// ---- Connections ----

// One end of a directed connection. Messages are numbered from 1, in the order of the plan, for as long as the
// connection lives; message n uses slot (n - 1) % slot_count, whichever protocol carries it. Both ends agree on
// slot_count, slot_bytes and line_count. Sender and receiver each have a Link of their own; the memory that its
// pointers name is shared.
//
// Simple protocol: the sender fills a slot, then writes the slot's word in `posted`. The receiver reads the slot, then
// writes `taken`. LL protocol: each line carries 8 bytes of data with a flag beside each half, so that no word is
// posted; `taken` works as before.
struct Link {
  U8* slots;       // receiver's memory: slot_count * slot_bytes
  U64* posted;     // receiver's memory: a posted_word() for each slot, from the sender, then a reference word for each
  U64* lines;      // receiver's memory: slot_count * line_count lines of two words; null: no LL
  U64* taken;      // sender's memory: how many messages the receiver is done with; written by the receiver
  U64 messages;    // messages that this end has sent, or taken, so far: kept by the kernels from launch to launch
  U32 slot;        // messages % slot_count, kept beside it: where the next one goes, or comes
  U32 slot_bytes;  // multiple of kVectorBytes, at most 1 GiB; a message of the Simple protocol is at most so long
  U32 slot_count;  // at least 2
  U32 line_count;  // lines of one LL slot, the first of which is a header; see longest_ll_message(); 0: no LL here
  U64 credit;      // at the sender: a value that `taken` has had. Between hosts, reading that crosses PCIe
};

// A slot's word: which message is there, what it belongs to, how long it is. The number's low bits are enough, as the
// word before is of message number - slot_count. With kByReference in its length, the slot's reference word has the
// address at which the receiver reads the data.
inline constexpr U32 kByReference = U32{1} << 31;
THESEUS_BOTH constexpr U64 posted_word(U64 number, U32 tag, U32 bytes) {
  return (number & 0xffff) << 48 | static_cast<U64>(tag & 0xffff) << 32 | bytes;
}

// Bytes of an LL line, and of data in it. Each word of a line is data (low half) and flag (high half): the low 32 bits
// of the message's number.
inline constexpr U32 kLineBytes = 16;
inline constexpr U32 kLineData = 8;
THESEUS_BOTH constexpr U32 longest_ll_message(U32 line_count) { return (line_count - 1) * kLineData; }
THESEUS_BOTH constexpr U32 lines_for(U32 message_bytes) { return 1 + (message_bytes + kLineData - 1) / kLineData; }
// LL flags come round after 2^32 messages. So that no older flag survives so long, a sender writes whole slots, not
// only the lines that it needs, for the first slot_count messages of every kLineSweep.
inline constexpr U64 kLineSweep = U64{1} << 30;
// Posted words distinguish 2^16 messages, and kernels wait for one that has reached the message that is due. LL
// messages write none, so for the first slot_count of every kPostedSweep they write the word of the message before.
// Thus no old word survives long enough to appear ahead.
inline constexpr U64 kPostedSweep = U64{1} << 14;

enum class Protocol : U8 { Simple, LL };

// Values of theseus::DataType and theseus::RedOp.
enum class Type : U8 {
  Int8,
  Uint8,
  Int32,
  Uint32,
  Int64,
  Uint64,
  Float16,
  Float32,
  Float64,
  Bfloat16,
  Float8e4m3,
  Float8e5m2,
};
enum class Reduction : U8 { Sum, Prod, Max, Min };

// ---- Programs: a RankPlan as kernels read it (compiler/codegen/flatten.h) ----
//
// A TB runs steps. A step waits for the flags of all its links, runs its moves, and then sets all its flags. A move
// combines its sources in order, and writes the result to each of its targets. No move of a step touches memory that
// another one writes.

// The first four are the values of theseus::Buffer.
enum class Space : U8 { None, Input, Output, Scratch, Arriving, Leaving };

// A source or a target.
struct alignas(kVectorBytes) Operand {
  Space space;
  Space lent;  // Leaving: Input or Output, if the peer may read the data there instead of in a slot; else None
  U16 link;    // Arriving, Leaving: counts among the links of the TB
  I32 peer;    // Leaving: its rank
  I32 block;   // of Input or Output
  I32 piece;   // in that block; of Scratch: the index
};
inline constexpr U32 kMaxOperands = 64;        // sources of a move, as in engines/program/program.h
inline constexpr U32 kMaxStepOperands = 128;   // of all moves of a step
inline constexpr U32 kMaxUnrolledSources = 8;  // that a generated kernel loads all at once

// Its operands are consecutive: the sources, then a target in local memory if it has one, then the leaving links.
struct alignas(kVectorBytes) Move {
  U8 first;  // counts among the operands of the step
  U8 sources;
  U8 keeps;  // 1: it has a target in local memory
  U8 sends;
  U8 local;    // 1 + the last source in local memory; 0: none. Only the first source can be another one
  U8 input;    // 1 + the source that is in Input, and is scaled if the request says so; 0: none
  Space lent;  // as in its leaving operands
  U32 piece;   // of its operands in Input or Output, which sets their length; 0 if it has none
};

// A step waits until TB `block` of its slice has finished so many of its steps in this request:
//   before * micro_batches + (m - distance) * width + place,      m its own micro-batch; nothing where distance > m.
// `before` steps stand in loops before the one that it waits for, `width` in the same loop; `place` counts from 1 in
// that loop.
struct Wait {
  U32 block;
  U32 distance;
  U32 before;
  U32 width;
  U32 place;
};

// Indices count within the arrays of the TB.
struct Step {
  U32 first_operand;
  U32 first_move;
  U32 first_wait;
  U32 waits;
  U8 operands;
  U8 moves;
  U8 sources;   // of each move, if all have equally many; else 0
  U8 forwards;  // 1: a move both keeps and sends
  U32 awaited;  // 1: a Wait names it, so its end is signalled
};

// Steps [first, end), run for all micro-batches before the next loop begins. LoopOrder::MicroBatches: one loop a TB.
// LoopOrder::SubPipelines: one for each of its sub-pipelines.
struct Loop {
  U32 first;
  U32 end;
};

// A program begins with one of these for each TB. The TB's arrays follow in its body, which begins with the loops.
struct alignas(kVectorBytes) Block {
  U32 body;   // offset from the start of the program; a multiple of kVectorBytes
  U32 bytes;  // of the body; likewise
  U32 loops;
  U32 steps_at;  // offsets in the body
  U32 moves_at;
  U32 operands_at;
  U32 waits_at;
  U32 leaving;  // the TB sends on its first so many links
};

// ---- Requests ----

// How far the TBs of a rank are. One for each communicator, used by one request after the other, whatever their plans.
struct Progress {
  // Raised by the last TB to leave a request whose TBs wait for each other, so all its TBs see the same. `finished`
  // counts a TB's steps in its low kLaunchShift bits, this number above them, and so never falls.
  U64 launch;
  U64 leaving;    // TBs that have left such a request; the last one clears it
  U64* finished;  // kFinishedStride words for each TB of the largest grid
  U64 failed;     // 1: a TB has left a request early
};
inline constexpr U32 kFinishedStride = 4;  // a sector of the L2 cache each
inline constexpr U32 kLaunchShift = 40;

enum class Scaling : U8 {
  None,
  Immediate,  // by Request::scalar
  Pointed,    // by the element at Request::scalar_at, read when the kernel runs
};

// One request of a rank. It runs on blocks * slices TBs: TB s * blocks + b runs block b of the program for slice s.
// Slices share no links and no memory. In micro-batch m, slice s has the `piece` bytes of every chunk from
// (m * slices + s) * piece on, as far as the chunk goes. All messages are as long as the longest of these parts, so
// that no length depends on data that has yet to arrive.
struct Request {
  const void* input;
  void* output;
  U8* scratch;  // of the communicator
  const Block* program;
  Link* const* links;  // links_per_block for each TB, of which the last may be null
  // Of registered buffers, by rank: what to add to an address in the buffer for that rank to read it. Null: the buffer
  // is not lent.
  const U64* input_views;
  const U64* output_views;
  Progress* progress;
  const U32* abort;    // pinned host memory: with kAborted, leave as soon as possible; see WaitReports
  U64* fault;          // pinned host memory: a fault_word() where something is wrong; 0: nothing
  U64 block_bytes;     // of a block of Input or Output
  U64 chunk_bytes;     // of its shorter pieces
  U64 scratch_stride;  // bytes of one index, a multiple of kVectorBytes
  U64 scalar;          // Scaling::Immediate: one element, in the low bytes
  const void* scalar_at;
  U32 longer;  // the first so many pieces of a block have one element more
  U32 piece;   // a multiple of kVectorBytes, and at most what a message may hold
  U32 micro_batches;
  U32 blocks;
  U32 slices;
  U32 links_per_block;
  U16 tag;           // of the request's signature: messages of another one are a fault
  U8 element;        // bytes
  U8 whole_scratch;  // 1: a Scratch index holds all micro-batches (LoopOrder::SubPipelines); 0: one
  U8 waits;          // 1: the program has a Wait
  Scaling scaling;   // of what is read from Input
  Type type;         // these three: what a generated kernel must have been made for; others are a fault
  Reduction reduction;
  Protocol protocol;
};

// Whether straight code can run it (straight.cuh), if its buffers are aligned.
THESEUS_BOTH constexpr bool is_regular(const Request& request) {
  return request.longer == 0 && (request.protocol == Protocol::LL || request.chunk_bytes % kVectorBytes == 0);
}

// What the interpreting kernel takes, by value: requests that run one after the other, each on the first TBs of the
// grid. All TBs must be able to run at once. A kernel's parameters may have 4 KiB.
inline constexpr U32 kMaxGroupedRequests = 24;
struct RequestGroup {
  U32 count;
  Request requests[kMaxGroupedRequests];
};
static_assert(sizeof(RequestGroup) <= 4096);

// What Request::abort points at. While its word is even and not 0, it is the number of a query: kernels that wait
// then write what they wait for, with that number. So the host needs no CUDA queue to find out whom they need.
inline constexpr U32 kAborted = 1;
inline constexpr U32 kLastQuery = 254;
inline constexpr U32 kQueryShift = 56;
struct WaitReports {
  U32 word;
  U64 awaited[256];  // by a hash of the address
};

// What went wrong, as far as a kernel sees. After a fault, or an abort, all TBs of the launch leave, with
// messages and counters in no known state: the communicator has failed, and collectives queued behind do nothing.
enum class Fault : U8 {
  None,
  WrongKernel,    // made for another type, reduction, protocol or alignment than the request's
  OtherCall,      // a message of another request: its tag differs
  WrongLength,    // a message of a length that the plan does not expect, or that no slot could hold
  OtherTransfer,  // of transfers: a message of another transfer, which TransferRequest::found names
};
// `link`: counts among the links of the TB; or kNoLink.
inline constexpr I32 kNoLink = -1;
THESEUS_BOTH constexpr U64 fault_word(Fault fault, U32 block, I32 link, U32 micro_batch) {
  return static_cast<U64>(fault) << 56 | static_cast<U64>(block & 0xffff) << 40 |
         static_cast<U64>(static_cast<U32>(link) & 0xffff) << 24 | (micro_batch & 0xffffff);
}
THESEUS_BOTH constexpr Fault fault_of(U64 word) { return static_cast<Fault>(word >> 56); }
THESEUS_BOTH constexpr U32 fault_block(U64 word) { return word >> 40 & 0xffff; }

// The end of an integer Avg, in a launch of its own behind the collective: data[i] /= ranks, truncating towards zero.
struct Division {
  void* data;
  U64 count;  // elements
  I32 ranks;  // at least 1
  Type type;  // of integers
};

// ---- Transfers: sends and receives of a group, and all-to-all with uneven splits ----
//
// A transfer is its head and its data behind that, cut into messages of one slot each; one of no bytes is a head alone.
// So a transfer of other size or type than the receiver's is found out by its first message. The messages are dealt to
// `ways` links in turn. What fits into one LL message goes as such; the receiver takes either protocol.

// The values on which both ends must agree (engines/cuda/execution/cuda_transfer.h), and the sending rank.
struct TransferHead {
  U64 count;  // elements
  U32 request;
  Type type;
  U8 collective;
  U16 rank;  // the sender's; not compared
};
static_assert(sizeof(TransferHead) == kVectorBytes);

struct Transfer {
  U8* data;  // the sender's is only read
  U64 bytes;
  TransferHead head;  // at the receiver: what it expects, and its own rank
  U32 ways;           // at least 1; equal at both ends
  U32 reserved;
};

// Transfers [first, end) of one peer and direction, in order; of each the messages whose number in the transfer, modulo
// its ways, is `way`. No two lanes have one link.
struct TransferLane {
  Link* link;
  U32 first;
  U32 end;
  U32 way;
  U16 sends;        // 1: they leave; 0: they arrive
  U16 moves_slots;  // 1: a message lies where the reference word of its slot says, which the proxy writes
};

// How far a lane is, with all that a poll needs of the lists, which may lie in host memory.
struct TransferCursor {
  TransferLane lane;  // `first` is the current transfer
  Transfer transfer;  // the current one, unless the lane has ended
  U64 message;        // of the transfer
};
// The cursors of a TB that lie in its shared memory.
inline constexpr U32 kSharedCursors = 64;

struct TransferMismatch {
  TransferHead own;
  TransferHead other;
};

// What the kernel of transfers takes, by value. A TB serves lanes b, b + grid, b + 2 * grid, ... and never waits for
// one of them while another could move, so that any grid will do.
inline constexpr U32 kFewLanes = 32;
inline constexpr U32 kFewTransfers = 32;
struct TransferRequest {
  const TransferLane* lanes;  // pinned host memory; null: few_lanes and few_transfers are all
  const Transfer* transfers;  // likewise
  TransferCursor* cursors;    // one for each lane, used beyond a TB's kSharedCursors; no need to clear them
  const U32* abort;           // as in Request
  U64* fault;                 // likewise; its link means nothing
  TransferMismatch* found;    // pinned host memory, one for each TB: what Fault::OtherTransfer is about
  U32 lane_count;
  U32 reserved;
  TransferLane few_lanes[kFewLanes];
  Transfer few_transfers[kFewTransfers];
};

}  // namespace theseus::device
