#include "bootstrap/control/departures.h"

#include <algorithm>
#include <utility>

#include "base/clock.h"

namespace theseus {
namespace {

constexpr size_t kMaxDepartureMessage = 2048;

}  // namespace

std::string Departure::encode() const {
  return WireWriter()
      .number(static_cast<uint8_t>(kind))
      .text(std::string_view(message).substr(0, kMaxDepartureMessage))
      .take();
}

Departure Departure::read(WireReader& in) {
  Departure departure;
  departure.kind = static_cast<Kind>(std::min(in.number<uint8_t>(), static_cast<uint8_t>(Kind::Stopped)));
  departure.message = in.text().substr(0, kMaxDepartureMessage);
  return departure;
}

Departure Departure::abrupt(const std::string& name) {
  return {Kind::Abnormal, name + " ended abruptly: its process was killed by a signal, crashed or called _exit"};
}

void Departures::add(int rank, Departure departure) {
  const std::lock_guard lock(mutex_);
  const auto index = static_cast<size_t>(rank);
  if (index >= order_of_rank_.size() || order_of_rank_[index] != kPresent) return;
  order_of_rank_[index] = entries_.size();
  entries_.push_back({std::move(departure), rank, entries_.size(), now_ns()});
  count_.store(entries_.size(), std::memory_order_release);
  if (listener_) listener_(entries_.back());
}

void Departures::listen(std::function<void(const Entry&)> listener) {
  const std::lock_guard lock(mutex_);
  listener_ = std::move(listener);
  if (!listener_) return;
  for (const Entry& entry : entries_) listener_(entry);
}

std::optional<Departures::Entry> Departures::find(int rank) const {
  if (count() == 0) return std::nullopt;
  const std::lock_guard lock(mutex_);
  const auto index = static_cast<size_t>(rank);
  if (index >= order_of_rank_.size() || order_of_rank_[index] == kPresent) return std::nullopt;
  return entries_[order_of_rank_[index]];
}

Departures::Entry Departures::at(size_t order) const {
  const std::lock_guard lock(mutex_);
  return entries_[order];
}

std::optional<Departures::Entry> Departures::first_abnormal() const {
  if (count() == 0) return std::nullopt;
  const std::lock_guard lock(mutex_);
  const auto found = std::find_if(entries_.begin(), entries_.end(),
                                  [](const Entry& entry) { return entry.kind != Departure::Kind::Orderly; });
  if (found == entries_.end()) return std::nullopt;
  return *found;
}

// While no rank has left, the hub is there and reports every departure.
void Departures::probe(int rank) const {
  if (count() > 0) probe_broken(rank);
}

void Departures::probe_broken(int rank) const {
  const std::lock_guard lock(mutex_);
  const auto index = static_cast<size_t>(rank);
  if (prober_ && index < order_of_rank_.size() && order_of_rank_[index] == kPresent) prober_(rank);
}

void Departures::set_prober(std::function<void(int)> prober) {
  const std::lock_guard lock(mutex_);
  prober_ = std::move(prober);
}

void Departures::report_failure(const Status& failure) const {
  const std::lock_guard lock(handler_mutex_);
  if (failure_handler_) failure_handler_(failure);
}

void Departures::on_failure(std::function<void(const Status&)> handler) {
  const std::lock_guard lock(handler_mutex_);
  failure_handler_ = std::move(handler);
}

void Departures::note_position(uint64_t next_request) {
  const std::lock_guard lock(mutex_);
  if (entries_.empty()) return;  // a peer whose connection has broken is asked before any rank has left
  horizon_ = std::min(horizon_.value_or(next_request), next_request);
}

bool Departures::lacks_a_rank(uint32_t request) const {
  const std::lock_guard lock(mutex_);
  return horizon_.has_value() && static_cast<int32_t>(request - static_cast<uint32_t>(*horizon_)) >= 0;
}

}  // namespace theseus
