#include "compiler/algorithms/multilevel/ring_timetable.h"

#include <algorithm>

namespace theseus {

RingTimetable::RingTimetable(const Fabric& fabric, const RingLanes& lanes, int passes, int first_tick, bool backwards)
    : fabric_(fabric),
      lanes_(lanes),
      passes_(passes),
      first_tick_(first_tick),
      backwards_(backwards),
      rounds_(passes * fabric.hosts()),
      relayed_(lanes.columns()) {
  for (int column = 0; column < lanes.columns(); ++column) {
    if (!lanes.has_relays(column)) continue;
    has_relays_ = true;
    schedule_relays(column);
  }
}

int RingTimetable::host_after(int host, int hops) const {
  const int hosts = fabric_.hosts();
  return ((host + (backwards_ ? -hops : hops)) % hosts + hosts) % hosts;
}

RingHop RingTimetable::hop_from(const RingStop& stop) const {
  const int next = host_after(stop.host, 1), hops = fabric_.hosts() - 1;
  const int sender = backwards_ ? next : stop.host;
  const int pass = backwards_ ? passes_ - 1 - stop.pass : stop.pass;
  const int place = backwards_ ? hops - 1 - stop.place : stop.place;
  // Both hops of a slow NIC's host take the lanes in the same turns. With the second a tick behind, a chunk leaves by
  // the gateway by which it came, and need not wait for its home.
  const int lag = has_relays_ && fabric_.has_slow_nic(sender) ? 1 : 0;
  const int lane = lanes_.lane(sender, first_tick_ + pass * hops + (place + hops - lag) % hops, stop.column);
  return {lanes_.gateway(stop.host, lane, stop.column), lanes_.gateway(next, lane, stop.column), fabric_.rail_of(lane)};
}

int RingTimetable::entry(const RingStop& stop) const {
  return stop.place == 0 ? lanes_.rank_of(stop.host, stop.column) : hop_from(before(stop)).to;
}

// Without relays the passes follow each other, so a chunk goes on in the step in which it arrives.
RingTimetable::Rounds RingTimetable::rounds_at(const RingStop& stop) const {
  if (!relayed_[stop.column].empty()) return relayed_[stop.column][index_of(stop)];
  const int round = stop.pass * fabric_.hosts() + stop.place;
  return {round, round};
}

// The passes take turns, so a home has chunks of another one to hand out while some are with gateways.
void RingTimetable::schedule_relays(int column) {
  const int hosts = fabric_.hosts();
  relayed_[column].resize(static_cast<size_t>(hosts) * hosts * passes_);
  std::vector<Rounds> latest(hosts, {-1, -1});
  for (int place = 0; place < hosts; ++place) {
    for (int pass = 0; pass < passes_; ++pass) {
      for (int host = 0; host < hosts; ++host) {
        const RingStop stop{host, column, pass, place};
        relayed_[column][index_of(stop)] = latest[host] = earliest(stop, latest[host]);
        rounds_ = std::max(rounds_, latest[host].handed_out + 1);
      }
    }
  }
}

RingTimetable::Rounds RingTimetable::earliest(const RingStop& stop, const Rounds& previous) const {
  const int home = lanes_.rank_of(stop.host, stop.column), first = entry(stop);
  const int at_entry = stop.place == 0 ? 0 : rounds_at(before(stop)).sent_on + 1;
  const int handed_out = std::max(at_entry + (first == home ? 0 : 1), previous.handed_out + 1);
  if (is_last(stop)) return {handed_out, previous.sent_on};
  const int exit = hop_from(stop).from;
  const int at_exit = exit == home ? handed_out : exit == first ? at_entry : handed_out + 1;
  return {handed_out, std::max(at_exit, previous.sent_on + 1)};
}

size_t RingTimetable::index_of(const RingStop& stop) const {
  return (static_cast<size_t>(stop.place) * passes_ + stop.pass) * fabric_.hosts() + stop.host;
}

}  // namespace theseus
