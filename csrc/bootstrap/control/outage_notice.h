// Tells the user when a job that fails open loses its control connections, and when they are back. One outage hits many
// communicators, so a process prints one line for all of them. On the watch thread.
#pragma once

#include <string>

namespace theseus {

class OutageNotice {
 public:
  // A communicator of this process begins or ends. Only its largest ones print, since each smaller group has a
  // rank 0 of its own.
  static void count_communicator(int ranks, bool begins);

  explicit OutageNotice(int ranks) : ranks_(ranks) {}
  // `trouble`: what is out of reach now; empty: nothing.
  void update(const std::string& trouble);
  // Ends an outage without a line, because its communicator ends.
  void drop();

 private:
  int ranks_;
  bool is_open_ = false;
};

}  // namespace theseus
