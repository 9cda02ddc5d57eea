// Streams and events of the emulator. A stream is an ordered queue that one thread empties; an event counts its
// records and which of them were reached. A stream under capture collects its work in a graph instead.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <set>
#include <vector>

#include "base/result.h"
#include "drivers/cuda/api.h"
#include "drivers/cuda/emu/emu_graph.h"
#include "drivers/cuda/emu/emu_threads.h"

namespace theseus::cuda {

class EmuEvent {
 public:
  // The number of a new record, which reach() is to be called with.
  uint64_t record();
  // A record under a capture, which stands for these nodes.
  void capture(const std::shared_ptr<EmuGraph>& graph, EmuGraph::Nodes nodes);
  void reach(uint64_t record, uint64_t at_ns);
  void wait_for(uint64_t record);

  struct Last {
    uint64_t record = 0;              // 0: none
    bool captured = false;            // recorded under a capture
    std::shared_ptr<EmuGraph> graph;  // that one; null: it is over
    EmuGraph::Nodes nodes;
    bool reached = true;
    uint64_t reached_ns = 0;
  };
  Last last() const;

 private:
  mutable std::mutex mutex_;
  std::condition_variable reached_changed_;
  uint64_t recorded_ = 0;
  std::set<uint64_t> pending_;  // records on different streams may be reached in any order
  uint64_t reached_ns_ = 0;     // of the last record
  bool captured_ = false;
  std::weak_ptr<EmuGraph> graph_;
  EmuGraph::Nodes nodes_;
};

class EmuStream : public std::enable_shared_from_this<EmuStream> {
 public:
  // `before` runs before each piece of work: faults. `blocking`: see Emulator::submit().
  EmuStream(int device, bool blocking, EmuWork before)
      : device_(device), blocking_(blocking), before_(std::move(before)) {}
  // Starts the thread, which lives until close() was called and the queue is empty.
  void start(EmuThreads& threads);
  void close();

  int device() const { return device_; }
  bool blocking() const { return blocking_; }
  // See Driver::partition(). It is set before the stream has work.
  int partition() const { return partition_; }
  void set_partition(int multiprocessors) { partition_ = multiprocessors; }
  // Under a capture, the work becomes a node.
  void submit(EmuWork work);
  // How much was submitted so far, 0 where all of it is done; and waiting for that much, in another stream's thread.
  uint64_t mark() const;
  void wait_for(uint64_t mark);
  // InvalidUsage under capture, which it spoils, as CUDA's does.
  Status synchronize();
  Result<bool> query();

  std::shared_ptr<EmuGraph> graph() const;
  // InvalidUsage where the stream is under capture, which is spoilt: `call` cannot be part of it.
  Status refuse_capture_of(const char* call);
  // Joins the capture if it is not part of it yet. The next node also waits for `after`.
  Status join_capture(std::shared_ptr<EmuGraph> graph, const EmuGraph::Nodes& after = {});
  // Under a capture: adds a node; and the nodes that the next one will wait for.
  void add_node(EmuGraph::Instantiate instantiate);
  EmuGraph::Nodes last_nodes() const;
  void leave_capture();

 private:
  void drain();
  Status refuse_capture(const char* call);

  const int device_;
  const bool blocking_;
  const EmuWork before_;
  int partition_ = 0;
  mutable std::mutex mutex_;
  std::condition_variable changed_;  // for the stream's own thread
  // Others wake only at the mark that they wait for: a host that runs ahead would wake at each kernel.
  std::condition_variable mark_reached_;
  std::set<uint64_t> awaited_marks_;
  std::deque<EmuWork> queue_;
  uint64_t submitted_ = 0;
  uint64_t finished_ = 0;
  bool closed_ = false;
  std::shared_ptr<EmuGraph> graph_;
  EmuGraph::Nodes last_nodes_;
};

}  // namespace theseus::cuda
