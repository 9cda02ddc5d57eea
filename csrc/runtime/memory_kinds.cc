#include "runtime/memory_kinds.h"

#include "base/wire.h"

namespace theseus {

void MemoryKinds::add(Key key, bool on_gpu) {
  Sequence& sequence = sequences_[key];
  ++(on_gpu ? sequence.own.gpu : sequence.own.host);
  if (!on_gpu) sequence.mismatches = 0;
  queue_report(key, sequence);
}

void MemoryKinds::withdraw() {
  for (auto& [key, sequence] : sequences_) {
    queue_report(key, sequence);
    sequence.own = {};
  }
}

void MemoryKinds::queue_report(Key key, Sequence& sequence) {
  if (sequence.own.host > 0 && !std::exchange(sequence.is_unreported, true)) unreported_.push_back(key);
}

std::optional<MemoryKinds::Report> MemoryKinds::take_report() {
  if (unreported_.empty()) return std::nullopt;
  const Key key = unreported_.front();
  unreported_.pop_front();
  Sequence& sequence = sequences_[key];
  sequence.is_unreported = false;
  const auto role = static_cast<uint8_t>(key.first);
  return Report{key.second, WireWriter().number(role).number(sequence.own.host).number(sequence.own.gpu).take()};
}

void MemoryKinds::receive(int source, const std::string& message) {
  WireReader reader(message);
  const auto role = static_cast<Role>(reader.number<uint8_t>());
  const Counts calls{reader.number<uint64_t>(), reader.number<uint64_t>()};
  if (!reader.at_end() || role > Role::Receive) return;
  const Key transfers{role == Role::Send ? Role::Receive : Role::Send, source};
  Sequence& sequence = sequences_[role == Role::Collective ? collectives() : transfers];
  if (calls.gpu > sequence.reported.gpu) sequence.mismatches = 0;
  sequence.reported = calls;
  sequence.reporter = source;
}

MemoryKinds::Mismatch MemoryKinds::compare() {
  Mismatch oldest;
  for (auto& [key, sequence] : sequences_) {
    const bool each_lacks_a_call =
        sequence.own.host < sequence.reported.host && sequence.own.gpu > sequence.reported.gpu;
    sequence.mismatches = each_lacks_a_call ? sequence.mismatches + 1 : 0;
    if (sequence.mismatches > oldest.comparisons) {
      oldest = {sequence.mismatches, describe(key.first, sequence.reporter)};
    }
  }
  return oldest;
}

std::string MemoryKinds::describe(Role role, int other) const {
  return "mismatched calls: rank " + std::to_string(other) + " passes host memory and rank " + std::to_string(rank_) +
         " GPU memory to " + (role == Role::Collective ? "one collective" : "a send and its receive") +
         ". All ranks must pass the same kind; NCCL's API takes pinned memory as GPU memory unless "
         "THESEUS_PINNED_MEMORY=host is set";
}

}  // namespace theseus
