// When the tuner times a settled choice again, and whether its time has changed for good. All times are agreed ones.
#pragma once

#include <cstddef>
#include <span>

namespace theseus {

// A slow NIC can delay some ranks only, so that the shortest times stay as they were. Returns the least of a watch's
// `longest` times if these show such a delay, and otherwise 0. `known`: the longest time in the trials; 0: none.
double delay_of_some_ranks(std::span<const double> longest, double known);

// Whether two times of one choice differ by so little that a watch takes them for the same.
bool is_unchanged(double seconds, double known);

class Watch {
 public:
  // A race has ended with this entrant.
  void restart(size_t choice);

  // `seconds` have passed between watches. Returns whether to time the choice now, for that many requests.
  bool take_turn(double seconds, size_t requests);

  // `seconds` of the job have passed, of which rematches may cost a small part.
  void save(double seconds) { saved_seconds_ += seconds; }
  // Whether there is time saved up for a rematch that loses `seconds`.
  bool can_afford(double seconds) const;
  void charge(double seconds);

  // Takes the choice's time now and when it won. Returns whether the difference has lasted.
  bool has_changed(double seconds, double known);
  // Whether the two have ever agreed. If not, the known time was wrong, as one from another job may be.
  bool has_confirmed() const { return has_confirmed_; }

 private:
  double unwatched_seconds_ = 0;
  double saved_seconds_ = 0;
  int evidence_ = 0;        // of the watches in a row that differed; negative: they were faster
  int patience_ = 1;        // a factor on the evidence that is needed
  bool has_fired_ = false;  // the current race began for a change
  bool has_confirmed_ = false;
  size_t choice_ = 0;
};

}  // namespace theseus
