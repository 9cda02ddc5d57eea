// The kernel of transfers: sends and receives that run together, in whatever order they were asked for (kernel_abi.h).
//
// A TB polls its lanes round robin and moves the next message that can move: its slot is free, or it has arrived. It
// never waits for one lane while another could advance, so a group cannot deadlock on itself, however few TBs there
// are. The leading thread does the first and last of the three parts described in step.cuh.
#pragma once

#include "kernels/flags.cuh"
#include "kernels/ll.cuh"

namespace theseus::device {

inline constexpr U32 kDone = 2;  // in TransferJob::stop
inline constexpr U32 kHeadBytes = sizeof(TransferHead);
inline constexpr U32 kHeadLines = kHeadBytes / kLineData;

enum class Carrier : U32 { Memory, ToLines, FromLines };

// The message to move, as the leading thread describes it to the others.
struct TransferJob {
  const U8* from;  // memory, or lines: those of the data alone
  U8* to;
  U32 bytes;  // of data
  Carrier carrier;
  U32 flag;    // of lines
  U32 sweep;   // ToLines: up to which line behind those of the data the slot is written; 0: none
  U32 stop;    // not 0: the launch is over for this TB
  U32 broken;  // raised by any thread that gave up waiting for a line
  const U32* abort;
  // For the leading thread alone.
  U32 lane;  // counts among those of this TB
  U32 message_bytes;
  TransferCursor cursors[kSharedCursors];
};

// ---- Moving the data ----

// In units of kBytes, from `at` on, as far as whole ones go; returns how far that is.
template <U32 kBytes>
THESEUS_INLINE U32 copy_units(const TransferJob& job, U64 bits, U32 at) {
  constexpr int kUnits = 4;  // in flight at once, to cover the latency of memory
  if (bits % kBytes != 0) return at;
  const U32 end = job.bytes / kBytes * kBytes;
  const U32 stride = Tb::threads() * kBytes;
  THESEUS_ROLL
  for (U32 i = at + Tb::thread() * kBytes; i < end; i += kUnits * stride) {
    Cursor from = cursor_at(job.from + i, job.from + end, stride), to = cursor_at(job.to + i, job.to + end, stride);
    Vector held[kUnits];
    THESEUS_UNROLL
    for (Vector& unit : held) load_element<kBytes>(unit, from);
    THESEUS_UNROLL
    for (const Vector& unit : held) store_element<kBytes>(unit, to);
  }
  return end;
}

// The widest units that both addresses allow, then narrower ones for what is left.
THESEUS_INLINE void copy_memory(const TransferJob& job) {
  const U64 bits = reinterpret_cast<U64>(job.from) | reinterpret_cast<U64>(job.to);
  U32 at = copy_units<kVectorBytes>(job, bits, 0);
  at = copy_units<8>(job, bits, at);
  at = copy_units<4>(job, bits, at);
  at = copy_units<2>(job, bits, at);
  copy_units<1>(job, bits, at);
}

THESEUS_INLINE void copy_to_lines(const TransferJob& job) {
  Line* const lines = reinterpret_cast<Line*>(job.to);
  THESEUS_ROLL
  for (U32 at = Tb::thread() * kLineData; at < job.bytes; at += Tb::threads() * kLineData) {
    LinePack pack = {};
    THESEUS_UNROLL
    for (U32 i = 0; i < kLineData; ++i) {
      if (at + i < job.bytes) pack.word[i / 4] |= static_cast<U32>(job.from[at + i]) << (i % 4 * 8);
    }
    send_line(lines + at / kLineData, job.flag, pack);
  }
  THESEUS_ROLL
  for (U32 line = (job.bytes + kLineData - 1) / kLineData + Tb::thread(); line < job.sweep; line += Tb::threads()) {
    send_line(lines + line, job.flag, {});
  }
}

THESEUS_INLINE void copy_from_lines(TransferJob& job) {
  const Line* const lines = reinterpret_cast<const Line*>(job.from);
  THESEUS_ROLL
  for (U32 at = Tb::thread() * kLineData; at < job.bytes; at += Tb::threads() * kLineData) {
    const Received received = receive_line(lines + at / kLineData, job.flag, job.abort);
    if (received.given_up != 0) return raise(&job.broken);
    THESEUS_UNROLL
    for (U32 i = 0; i < kLineData; ++i) {
      if (at + i < job.bytes) job.to[at + i] = static_cast<U8>(received.pack.word[i / 4] >> (i % 4 * 8));
    }
  }
}

// ---- What the leading thread does before and after ----

struct TransferLeader {
  // Where a message stands among the bytes of its transfer, head included, and how many of them it carries.
  struct Span {
    U64 begin;
    U32 bytes;
  };

  // By all threads, so that the lanes of a TB cost two trips to host memory together. After that the lists are read
  // only when a lane begins another transfer.
  THESEUS_INLINE static void enter(const TransferRequest& request, TransferJob& job) {
    THESEUS_ROLL
    for (U32 i = Tb::thread(); i < own_lanes(request); i += Tb::threads()) {
      const U32 lane = Tb::index() + i * Tb::count();
      TransferCursor& cursor = cursor_of(request, job, i);
      cursor.lane = request.lanes != nullptr ? request.lanes[lane] : request.few_lanes[lane];
      begin_transfer(request, cursor);
    }
    if (!Tb::leads()) return;
    job.stop = 0;
    job.broken = 0;
    job.abort = request.abort;
    job.lane = 0;
  }

  // Fills the job with a message that can move, or marks the end.
  THESEUS_CALL static void prepare(const TransferRequest& request, TransferJob& job) {
    const U32 lanes = own_lanes(request);
    THESEUS_ROLL
    for (U32 turns = 0;;) {
      bool open = false;
      THESEUS_ROLL
      for (U32 i = 0; i < lanes; ++i) {
        job.lane = job.lane + 1 < lanes ? job.lane + 1 : 0;
        const auto& [lane, transfer, message] = cursor_of(request, job, job.lane);
        if (lane.first == lane.end) continue;
        open = true;
        const bool ready = lane.sends != 0 ? prepare_send(job, lane, transfer, message)
                                           : prepare_recv(request, job, lane, transfer, message);
        if (ready || job.stop != 0) return;
        report_wait(turns, job.abort, lane.link->taken);
      }
      if (!open) {
        job.stop = kDone;
        return;
      }
      if (gives_up(turns, job.abort)) {
        job.stop = 1;
        return;
      }
    }
  }

  // The data has moved.
  THESEUS_CALL static void finish(const TransferRequest& request, TransferJob& job) {
    TransferCursor& cursor = cursor_of(request, job, job.lane);
    TransferLane& lane = cursor.lane;
    Link& link = *lane.link;
    const U64 number = link.messages + 1;
    if (lane.sends == 0) {
      store_taken(link.taken, number);
    } else if (job.carrier == Carrier::Memory) {
      store_posted(link.posted + link.slot, posted_word(number, tag_of(cursor.message), job.message_bytes));
    }
    link.messages = number;
    link.slot = link.slot + 1 == link.slot_count ? 0 : link.slot + 1;
    cursor.message += cursor.transfer.ways;
    if (has_message(cursor)) return;
    ++lane.first;
    begin_transfer(request, cursor);
  }

 private:
  THESEUS_INLINE static U32 tag_of(U64 message) { return static_cast<U32>(message & 0xffff); }

  THESEUS_INLINE static Span span_of(const Link& link, const Transfer& transfer, U64 message) {
    const U64 begin = message * link.slot_bytes;
    const U64 left = kHeadBytes + transfer.bytes - begin;
    return {begin, left < link.slot_bytes ? static_cast<U32>(left) : link.slot_bytes};
  }

  THESEUS_INLINE static U32 own_lanes(const TransferRequest& request) {
    return (request.lane_count + Tb::count() - 1 - Tb::index()) / Tb::count();
  }

  THESEUS_INLINE static TransferCursor& cursor_of(const TransferRequest& request, TransferJob& job, U32 own) {
    return own < kSharedCursors ? job.cursors[own] : request.cursors[Tb::index() + own * Tb::count()];
  }

  THESEUS_INLINE static bool has_message(const TransferCursor& cursor) {
    return cursor.message * cursor.lane.link->slot_bytes < kHeadBytes + cursor.transfer.bytes;
  }

  // Goes on from the lane's first transfer to one that has a message on this lane.
  THESEUS_INLINE static void begin_transfer(const TransferRequest& request, TransferCursor& cursor) {
    TransferLane& lane = cursor.lane;
    cursor.message = lane.way;
    THESEUS_ROLL
    for (; lane.first < lane.end; ++lane.first) {
      cursor.transfer = request.lanes != nullptr ? request.transfers[lane.first] : request.few_transfers[lane.first];
      if (lane.way < cursor.transfer.ways && has_message(cursor)) return;
    }
  }

  // Where the data of a message lies in the caller's buffer; the first message has the head before it.
  THESEUS_INLINE static U8* data_at(const Transfer& transfer, const Span& span) {
    return transfer.data + (span.begin == 0 ? 0 : span.begin - kHeadBytes);
  }

  THESEUS_INLINE static void carry(TransferJob& job, Carrier carrier, const U8* from, U8* to, const Span& span) {
    job.carrier = carrier;
    job.from = from;
    job.to = to;
    job.bytes = span.bytes - (span.begin == 0 ? kHeadBytes : 0);
    job.message_bytes = span.bytes;
  }

  THESEUS_INLINE static Line* lines_of(const Link& link) {
    return reinterpret_cast<Line*>(link.lines) + static_cast<U64>(link.slot) * link.line_count;
  }

  // After the acquire of the slot.
  THESEUS_INLINE static U8* slot_of(const TransferLane& lane) {
    const Link& link = *lane.link;
    if (lane.moves_slots == 0) return link.slots + static_cast<U64>(link.slot) * link.slot_bytes;
    return reinterpret_cast<U8*>(load_unfenced(link.posted + link.slot_count + link.slot));
  }

  THESEUS_INLINE static bool prepare_send(TransferJob& job, const TransferLane& lane, const Transfer& transfer,
                                          U64 message) {
    const Link& link = *lane.link;
    // The acquire of `taken`, and below of `posted`: see flags.cuh.
    if (load_acquire_system(link.taken) + link.slot_count < link.messages + 1) return false;
    const U64 number = link.messages + 1;
    const U32 flag = static_cast<U32>(number);
    const Span span = span_of(link, transfer, message);
    if (link.line_count > 0 && kHeadBytes + transfer.bytes <= longest_ll_message(link.line_count)) {
      Line* const lines = lines_of(link);
      if (link.messages % kPostedSweep < link.slot_count) {
        store_posted(link.posted + link.slot, posted_word(number - 1, 0, 0));
      }
      job.flag = flag;
      job.sweep = link.messages % kLineSweep < link.slot_count ? link.line_count - 1 - kHeadLines : 0;
      send_line(lines, flag, {{span.bytes, tag_of(message)}});
      const TransferHead& head = transfer.head;
      send_line(lines + 1, flag, {{static_cast<U32>(head.count), static_cast<U32>(head.count >> 32)}});
      send_line(lines + 2, flag, {{head.request, packed(head)}});
      carry(job, Carrier::ToLines, transfer.data, reinterpret_cast<U8*>(lines + 1 + kHeadLines), span);
      return true;
    }
    U8* const slot = slot_of(lane);
    // What lines bear comes round as well; the number before is not of this slot.
    if (link.line_count > 0 && link.messages % kLineSweep < link.slot_count && link.messages >= link.slot_count) {
      THESEUS_ROLL
      for (U32 line = 0; line < link.line_count; ++line) send_line(lines_of(link) + line, flag - 1, {});
    }
    if (span.begin == 0) *reinterpret_cast<TransferHead*>(slot) = transfer.head;
    carry(job, Carrier::Memory, data_at(transfer, span), slot + (span.begin == 0 ? kHeadBytes : 0), span);
    return true;
  }

  THESEUS_INLINE static bool prepare_recv(const TransferRequest& request, TransferJob& job, const TransferLane& lane,
                                          const Transfer& transfer, U64 message) {
    const Link& link = *lane.link;
    const U64 number = link.messages + 1;
    const Span span = span_of(link, transfer, message);
    const U64 posted = load_acquire_system(link.posted + link.slot);
    if (posted >> 48 == (number & 0xffff)) {
      const U8* const slot = slot_of(lane);
      if (span.begin == 0 && !matches(request, job, transfer.head, *reinterpret_cast<const TransferHead*>(slot))) {
        return false;
      }
      if (posted != posted_word(number, tag_of(message), span.bytes)) return fail(request, job, Fault::WrongLength);
      carry(job, Carrier::Memory, slot + (span.begin == 0 ? kHeadBytes : 0), data_at(transfer, span), span);
      return true;
    }
    if (link.line_count == 0 || span.begin != 0) return false;
    const Line* const lines = lines_of(link);
    const U32 flag = static_cast<U32>(number);
    const Line first = load_line(lines);
    if (static_cast<U32>(first.low >> 32) != flag || static_cast<U32>(first.high >> 32) != flag) return false;
    const Received counts = receive_line(lines + 1, flag, job.abort);
    const Received rest = receive_line(lines + 2, flag, job.abort);
    if ((counts.given_up | rest.given_up) != 0) {
      job.stop = 1;
      return false;
    }
    if (!matches(request, job, transfer.head, unpacked(counts.pack, rest.pack))) return false;
    if (static_cast<U32>(first.low) != span.bytes) return fail(request, job, Fault::WrongLength);
    job.flag = flag;
    carry(job, Carrier::FromLines, reinterpret_cast<const U8*>(lines + 1 + kHeadLines), transfer.data, span);
    return true;
  }

  THESEUS_INLINE static U32 packed(const TransferHead& head) {
    return static_cast<U32>(head.type) | static_cast<U32>(head.collective) << 8 | static_cast<U32>(head.rank) << 16;
  }
  THESEUS_INLINE static TransferHead unpacked(const LinePack& counts, const LinePack& rest) {
    return {static_cast<U64>(counts.word[1]) << 32 | counts.word[0], rest.word[0],
            static_cast<Type>(rest.word[1] & 0xff), static_cast<U8>(rest.word[1] >> 8),
            static_cast<U16>(rest.word[1] >> 16)};
  }

  THESEUS_INLINE static bool matches(const TransferRequest& request, TransferJob& job, const TransferHead& own,
                                     const TransferHead& other) {
    if (own.count == other.count && own.request == other.request && own.type == other.type &&
        own.collective == other.collective) {
      return true;
    }
    // Behind a fault nothing matches any more; what was found first stays, as the host may be reading it.
    job.stop = 1;
    if (load_acquire_system(request.fault) != 0) return false;
    request.found[Tb::index()] = {own, other};
    return fail(request, job, Fault::OtherTransfer);
  }

  // Only `found` identifies the message that failed.
  THESEUS_CALL static bool fail(const TransferRequest& request, TransferJob& job, Fault fault) {
    job.stop = 1;
    store_release_system(request.fault, fault_word(fault, Tb::index(), kNoLink, 0));
    return false;
  }
};

THESEUS_INLINE void transfer(const TransferRequest& request, TransferJob& job) {
  TransferLeader::enter(request, job);
  Tb::barrier();
  THESEUS_ROLL
  for (;;) {
    if (Tb::leads()) TransferLeader::prepare(request, job);
    Tb::barrier();
    if (job.stop != 0) return;
    switch (job.carrier) {
      case Carrier::Memory: copy_memory(job); break;
      case Carrier::ToLines: copy_to_lines(job); break;
      case Carrier::FromLines: copy_from_lines(job); break;
    }
    Tb::barrier();
    if (job.broken != 0) return;
    if (Tb::leads()) TransferLeader::finish(request, job);
  }
}

}  // namespace theseus::device
