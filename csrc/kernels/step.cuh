// The first and the last of the three parts of a step. Barriers separate the parts, so that the flags of one thread
// order the accesses of all.
//   1. Each operand has a thread, which finds its address, and for a link waits for the message or for a free slot.
//   2. All threads move the data (move_memory.cuh, move_lines.cuh).
//   3. The same threads set the flags of their links. They do so in one instruction, so a warp has one fence.
#pragma once

#include "kernels/flags.cuh"
#include "kernels/frame.cuh"
#include "kernels/ll.cuh"
#include "kernels/move_memory.cuh"

namespace theseus::device {

THESEUS_INLINE Link* const* links_of(const Request& request) {
  return request.links + Tb::index() * request.links_per_block;
}
THESEUS_INLINE Link& link_of(const Request& request, Frame& frame, U32 index) {
  return index < kCachedLinks ? frame.links[index] : *links_of(request)[index];
}

THESEUS_INLINE void report(const Request& request, Frame& frame, Fault fault, I32 link, U32 micro_batch) {
  store_unfenced(request.fault, fault_word(fault, Tb::index(), link, micro_batch));
  raise(&frame.stop);
}

THESEUS_INLINE bool has_reached(U64 value, U64 needed) { return value - needed < U64{1} << 48; }

// Waits until a flag, which only grows, has come to `needed` and not 2^48 beyond; `value` is what it then is. Of a
// posted word the number, which stands above the other 48 bits, must be the very one. False: the request is aborted.
template <U64 (*kLoad)(const U64*)>
THESEUS_INLINE bool wait_for(const Request& request, Frame& frame, const U64* flag, U64 needed, U64& value) {
  THESEUS_ROLL
  for (U32 turns = 0;;) {
    value = kLoad(flag);
    if (has_reached(value, needed)) return true;
    report_wait(turns, request.abort, flag);
    if (gives_up(turns, request.abort)) break;
  }
  raise(&frame.stop);
  return false;
}

// What a TB's word in Progress::finished is after a step; arguments as in Wait.
THESEUS_INLINE U64 finished_steps(const Request& request, const Frame& frame, U32 before, U32 micro_batch, U32 width,
                                  U32 place) {
  return frame.launched + static_cast<U64>(before) * request.micro_batches + static_cast<U64>(micro_batch) * width +
         place;
}

THESEUS_INLINE void await_block(const Request& request, Frame& frame, const Wait& wait, U32 micro_batch) {
  if (wait.distance > micro_batch) return;
  const U64* const flag = request.progress->finished + (frame.slice * request.blocks + wait.block) * kFinishedStride;
  const U64 needed = finished_steps(request, frame, wait.before, micro_batch - wait.distance, wait.width, wait.place);
  U64 value = 0;
  wait_for<load_finished>(request, frame, flag, needed, value);
}

THESEUS_INLINE U8* address_in(const Request& request, const Frame& frame, Space space, const Operand& operand,
                              const Window& window) {
  const U64 piece = static_cast<U32>(operand.piece);
  if (space == Space::Scratch) {
    const U64 offset = request.whole_scratch != 0 ? window.offset : static_cast<U64>(frame.slice) * request.piece;
    return request.scratch + piece * request.scratch_stride + offset;
  }
  const U64 start = static_cast<U32>(operand.block) * request.block_bytes + piece * request.chunk_bytes +
                    (piece < request.longer ? piece : request.longer) * request.element;
  void* const buffer = space == Space::Input ? const_cast<void*>(request.input) : request.output;
  return static_cast<U8*>(buffer) + start + window.offset;
}

// The message of a link that this step sends or receives.
struct Message {
  U64 number;
  U64* posted;
  U8* slot;
  Line* lines;
};

THESEUS_INLINE Message next_message(Link& link) {
  const U32 slot = link.slot;
  link.slot = slot + 1 == link.slot_count ? 0 : slot + 1;
  return {++link.messages, link.posted + slot, link.slots + static_cast<U64>(slot) * link.slot_bytes,
          reinterpret_cast<Line*>(link.lines) + static_cast<U64>(slot) * link.line_count};
}

// See kLineSweep. A new link's lines are zero, and need none.
THESEUS_INLINE void sweep_lines(const Link& link, const Message& message) {
  if (message.number < kLineSweep || (message.number - 1) % kLineSweep >= link.slot_count) return;
  THESEUS_ROLL
  for (U32 line = 0; line < link.line_count; ++line) {
    send_line(message.lines + line, static_cast<U32>(message.number - 1), {});
  }
}

THESEUS_INLINE void check_head(const Request& request, Frame& frame, const Operand& operand, const Window& window,
                               U32 tag, U32 bytes) {
  if (tag == request.tag && bytes == window.longest) return;
  report(request, frame, tag != request.tag ? Fault::OtherCall : Fault::WrongLength, operand.link, window.micro_batch);
}

THESEUS_INLINE void open_slot(const Request& request, Frame& frame, const Operand& operand, const Window& window,
                              Place& place, Signal& signal) {
  Link& link = link_of(request, frame, operand.link);
  const Message message = next_message(link);
  const bool leaves = operand.space == Space::Leaving;
  const U64 needed = leaves ? message.number - link.slot_count : posted_word(message.number, 0, 0);
  U64 word = link.credit;
  if ((!leaves || !has_reached(word, needed)) &&
      !wait_for<load_of_link>(request, frame, leaves ? link.taken : message.posted, needed, word)) {
    return;
  }
  place.address = message.slot;
  U64* const reference = message.posted + link.slot_count;
  if (leaves) {
    link.credit = word;
    sweep_lines(link, message);
    const U64* const views = views_of(request, operand.lent);
    if (views != nullptr) {
      *reference =
          reinterpret_cast<U64>(address_in(request, frame, operand.lent, operand, window)) + views[operand.peer];
    }
    const U32 length = window.longest | (views != nullptr ? kByReference : 0);
    signal = {message.posted, posted_word(message.number, request.tag, length)};
  } else {
    const U32 length = static_cast<U32>(word);
    check_head(request, frame, operand, window, static_cast<U32>(word >> 32) & 0xffff, length & ~kByReference);
    if ((length & kByReference) != 0) place.address = reinterpret_cast<U8*>(*reference);
    signal = {link.taken, message.number};
  }
}

THESEUS_INLINE void open_lines(const Request& request, Frame& frame, const Operand& operand, const Window& window,
                               Place& place, Signal& signal) {
  Link& link = link_of(request, frame, operand.link);
  const Message message = next_message(link);
  place = {reinterpret_cast<U8*>(message.lines + 1), static_cast<U32>(message.number), 1};
  if (operand.space == Space::Leaving) {
    U64 taken = 0;
    if (!wait_for<load_unfenced>(request, frame, link.taken, message.number - link.slot_count, taken)) return;
    sweep_lines(link, message);
    if ((message.number - 1) % kPostedSweep < link.slot_count) {
      store_unfenced(message.posted, posted_word(message.number - 1, 0, 0));
    }
    send_line(message.lines, place.flag, {{window.longest, request.tag}});
  } else {
    const Received header = receive_line(message.lines, place.flag, request.abort);
    if (header.given_up != 0) return raise(&frame.stop);
    check_head(request, frame, operand, window, header.pack.word[1], header.pack.word[0]);
    signal = {link.taken, message.number};
  }
}

THESEUS_INLINE void open_step(const Request& request, Frame& frame, const Step& step, const Window& window,
                              bool low_latency) {
  const auto* const operands = reinterpret_cast<const Operand*>(frame.body + frame.block.operands_at);
  const auto* const waits = reinterpret_cast<const Wait*>(frame.body + frame.block.waits_at);
  THESEUS_ROLL
  for (U32 i = Tb::thread(); i < step.operands + step.waits; i += Tb::threads()) {
    if (i >= step.operands) {
      await_block(request, frame, waits[step.first_wait + i - step.operands], window.micro_batch);
      continue;
    }
    const Operand operand = operands[step.first_operand + i];
    Place place = {};
    Signal signal = {};
    if (operand.space < Space::Arriving) {
      place.address = address_in(request, frame, operand.space, operand, window);
    } else if (low_latency) {
      open_lines(request, frame, operand, window, place, signal);
    } else {
      open_slot(request, frame, operand, window, place, signal);
    }
    if (!low_latency && reinterpret_cast<U64>(place.address) % kVectorBytes != 0) raise(&frame.skewed);
    frame.place[i] = place;
    frame.signal[i] = signal;
  }
}

THESEUS_INLINE void close_step(const Frame& frame, const Step& step, bool low_latency) {
  THESEUS_ROLL
  for (U32 i = Tb::thread(); i < step.operands; i += Tb::threads()) {
    const Signal signal = frame.signal[i];
    if (signal.flag == nullptr) continue;
    if (low_latency) {
      store_unfenced(signal.flag, signal.value);
    } else {
      store_of_link(signal.flag, signal.value);
    }
  }
}

}  // namespace theseus::device
