// Two orders in one row of marks: the job's level (LEVELLER) and the coflow's class (Hermod).
//
// Six class selectors are available: DSCP CS0 to CS5, which even switches that read only three bits distinguish. CS6
// and CS7 are for network control. A higher job level goes before everything of a lower one; inside a level the
// coflow's class decides. The marks are divided by need:
//   - if jobs have no levels, all six go to coflows;
//   - where no coflow is tagged, all six go to jobs, each level with the mark that LEVELLER gives it;
//   - with both, a job gets up to three classes of coflows, and levels share the two bands that are left, neighbours
//     together: with two levels LEVELLER does nearly all it can.
#pragma once

#include <algorithm>
#include <cstdint>

#include "priority/classes.h"

namespace theseus {

inline constexpr int kMarks = 6;
inline constexpr int kCoflowClassesBesideLevels = 3;

class Marks {
 public:
  // `levels` of jobs and `classes` of coflows that are asked for, each from 1 on.
  constexpr Marks(int levels, int classes)
      : levels_(std::max(levels, 1)),
        bands_(std::min(levels_, kMarks / std::clamp(classes, 1, kCoflowClassesBesideLevels))),
        classes_(std::clamp(classes, 1, kMarks / bands_)) {}

  // How many classes the coflows of a job get: fold keys into these.
  constexpr int coflow_classes() const { return classes_; }
  // The groups of job levels that get different marks.
  constexpr int job_bands() const { return bands_; }
  constexpr int count() const { return bands_ * classes_; }

  // From 0, the first to go, to count() - 1. `level`: 0 is the lowest; `coflow_class`: 0 is the first.
  constexpr int egress_class(int level, int coflow_class) const {
    const int band = std::clamp(level, 0, levels_ - 1) * bands_ / levels_;
    return (bands_ - 1 - band) * classes_ + std::clamp(coflow_class, 0, classes_ - 1);
  }

  // Spread over all six, so that the first and the last mark are always in use. A single class has no mark (0).
  constexpr uint8_t dscp(int egress_class) const {
    if (count() == 1) return 0;
    const int from_last = count() - 1 - egress_class;
    const int selector = (2 * from_last * (kMarks - 1) + count() - 2) / (2 * (count() - 1));  // half goes down
    return static_cast<uint8_t>(selector * 8);
  }

 private:
  int levels_;
  int bands_;
  int classes_;
};

// Both orders as one: what a job with these levels, of this shape, has for a coflow.
class MarkedClasses {
 public:
  // `most`: how many classes of coflows are asked for. Fewer than they could use leave more marks to jobs.
  MarkedClasses(int levels, const PipelineShape& shape, int most)
      : marks_(levels, CoflowClasses(shape, most).count()), classes_(shape, marks_.coflow_classes()) {}

  const Marks& marks() const { return marks_; }
  const CoflowClasses& classes() const { return classes_; }
  // A single class is no priority.
  Mark mark(int level, int coflow_class) const {
    return marks_.count() == 1 ? Mark{} : Mark{marks_.dscp(marks_.egress_class(level, coflow_class))};
  }

 private:
  Marks marks_;
  CoflowClasses classes_;
};

}  // namespace theseus
