// A process group with the semantics of torch.distributed, on host memory and without a dependency on torch.
//
// All logic of the torch backend is behind this interface. Two thin adapters describe torch's tensors to it: the
// c10d::Backend of bindings/c10d, which is compiled against the installed torch, and a Python ProcessGroup for machines
// without a compiler. The first is not linked to libtheseus.so.0, so this header includes the standard library alone
// and every function in it is virtual or inline. No std::string crosses the interface, because some releases of torch
// are built with another layout of it.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

namespace theseus::pg {

// A string whose layout does not depend on _GLIBCXX_USE_CXX11_ABI.
class Text {
 public:
  Text() = default;
  Text(const std::string& text) : characters_(text.begin(), text.end()) {}
  operator std::string() const { return {characters_.begin(), characters_.end()}; }
  bool operator==(std::string_view other) const {
    return other == std::string_view(characters_.data(), characters_.size());
  }

 private:
  std::vector<char> characters_;
};

// A dense tensor in host memory. The views need to be valid only during Group::start(), the memory until the call ends.
struct Tensor {
  void* data = nullptr;
  std::string_view type;  // torch's name: "float32"
  size_t element_bytes = 1;
  std::span<const int64_t> sizes;
  std::span<const int64_t> strides;  // in elements
  // torch's lazy views: the value is the conjugate, or the negative, of what the memory holds.
  bool conjugate = false;
  bool negative = false;
};

// With n ranks. Where a call takes k inputs, it is the coalesced form: k calls in a row.
enum class Operation : uint8_t {
  AllReduce,            // outputs, in place; all of them, of all ranks, are reduced to one result
  AllReduceCoalesced,   // outputs, in place, each by itself
  Reduce,               // one output, in place on the root and only read elsewhere
  Broadcast,            // outputs, of which the root's `root_tensor` is read
  AllGather,            // k inputs; k * n outputs, by input and then by rank. Sizes may differ between ranks
  AllGatherSingle,      // k inputs, k outputs
  AllGatherVariable,    // inputs whose sizes the other ranks do not know; see Call::deliver
  ReduceScatter,        // n inputs, one output. Sizes may differ between inputs
  ReduceScatterSingle,  // k inputs, k outputs
  Gather,               // one input; n outputs on the root
  Scatter,              // n inputs on the root; one output
  AllToAll,             // n inputs, n outputs
  AllToAllSingle,       // one input, one output, cut along the first dimension by the splits; evenly without them
  Barrier,
  Send,      // one input
  Receive,   // one output
  EndBatch,  // no tensors; ends when all calls since Group::begin_batch() have
};

// The values of c10d::ReduceOp.
enum class Reduction : uint8_t { Sum, Avg, Product, Min, Max, BitAnd, BitOr, BitXor, PreMulSum };

inline constexpr int kAnySource = -1;

struct Error {
  enum class Kind : uint8_t {
    None,
    Argument,     // the call was refused, and the group is as it was
    Interrupted,  // the thread's signal handler has raised
    Backend,
  };
  Kind kind = Kind::None;
  Text message;

  explicit operator bool() const { return kind != Kind::None; }
};

// The result of AllGatherVariable: the bytes of each input, by rank and then by input.
using Gathered = std::vector<std::vector<std::span<std::byte>>>;

struct Call {
  Operation operation = Operation::Barrier;
  std::span<const Tensor> inputs;
  std::span<const Tensor> outputs;
  Reduction reduction = Reduction::Sum;
  double factor = 1;  // of PreMulSum
  int peer = 0;       // the root, the destination, or the source (kAnySource)
  int root_tensor = 0;
  int tag = 0;
  std::span<const int64_t> input_splits;
  std::span<const int64_t> output_splits;
  double timeout = 0;     // seconds; not positive: the group's
  bool blocking = false;  // the caller will wait at once, so a collective may run on its thread
  // Takes the result of AllGatherVariable; returns why it cannot, or nothing. Runs on any thread.
  std::function<Text(const Gathered&)> deliver;
  // Runs once, on any thread, when the call has ended or was refused; before its Work is done. `source`: of a Receive.
  std::function<void(const Error& error, int source)> on_end;
  // Owns the tensors. Released after the call has ended, and never by a thread that moves data: freeing a tensor may
  // wait for Python's interpreter lock.
  std::shared_ptr<void> owner;
};

// A call in progress. Thread-safe.
class Work {
 public:
  virtual ~Work() = default;
  // Whether the results are in place and the callback, if there is one, has returned. Inside a callback only the first
  // counts, so that callbacks can wait for work.
  virtual bool done() = 0;
  // Waits until done(), and returns the call's error. Running out of positive `seconds` is an error that leaves the
  // call running; without them, the group's timeout applies.
  virtual Error wait(double seconds) = 0;
  // Has `callback` run when the call has ended; at most one for each Work. False: it has ended, and nothing will run.
  // Callbacks run in the order in which calls end, on threads of the group that move no data.
  virtual bool then(std::function<void()> callback) = 0;
};

// Without work, the call was refused or has already ended, with `error` if it failed.
struct Started {
  std::shared_ptr<Work> work;
  Error error;
};

// Collectives run in the order of their calls. Sends and receives are independent of them, and are matched by source
// and tag in the order in which they were posted. Thread-safe.
class Group {
 public:
  virtual ~Group() = default;

  virtual int rank() const = 0;
  virtual int size() const = 0;

  virtual Started start(Call call) = 0;
  virtual void begin_batch() = 0;
  // A barrier whose error names the first rank, or all ranks, that did not come within `seconds`; negative: within the
  // group's timeout. The group stays usable.
  virtual Error monitored_barrier(double seconds, bool wait_all_ranks) = 0;

  // A call that has not ended after this long fails the group on this rank, even if data still moves. The time runs
  // from when a collective first waits for a peer, and from the first wait() on a send or receive. Not positive: never.
  virtual void set_timeout(double seconds) = 0;
  virtual double timeout() const = 0;

  // What this group's traffic is part of, by the names of coflow_type_of().
  virtual Error bind_coflow(std::string_view type) = 0;

  // As pooled_buffer(). The memory may outlive the group.
  virtual std::shared_ptr<void> allocate(size_t bytes) = 0;

  // Both are idempotent. shutdown() first lets the collectives and sends that are under way finish; abort() fails them.
  virtual void shutdown() = 0;
  virtual void abort() = 0;
};

// The name of the Python capsule that holds a std::shared_ptr<Group>.
inline constexpr const char* kGroupCapsule = "theseus.pg.Group";

}  // namespace theseus::pg
