// Takes the wait for late ranks out of a round's times.
//
// The rank that comes last waits for no other, so the shortest time of all ranks is that of the transfer. But a variant
// may also let one rank finish early. The spread from the shortest to the longest time tells the two apart: late ranks
// widen that of all variants alike, and an uneven variant only its own. So a difference in spread counts as transfer
// time if it clearly exceeds how much the spread varies by itself.
#pragma once

#include <deque>
#include <vector>

#include "select/tuning/round.h"

namespace theseus {

class TransferTimes {
 public:
  // By block; 0: none. The champion begins the round, and keeps its shortest times. All others are in proportion.
  std::vector<float> of(const Round& round, const RoundTimes& agreed);

 private:
  std::deque<double> variations_;  // of the spread between the blocks of one variant, in the latest rounds
};

}  // namespace theseus
