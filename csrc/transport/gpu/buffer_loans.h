// Lets the GPUs of a host read each other's registered buffers in place.
//
// Registration is not collective, and no rank waits for another. The owner sends each peer the descriptor of the
// allocation. The peer maps it during a later call of its own, at a moment when that cannot wait for a kernel, and
// answers with the address. Until all have answered, the buffer's data goes through slots. A mapping keeps the physical
// memory, so the owner may free a buffer before the peers have unmapped it.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "bootstrap/socket.h"
#include "drivers/cuda/api.h"

namespace theseus {

// One allocation of this rank. Its destruction tells the peers to unmap it.
class Loan {
 public:
  using Borrowers = std::map<int, Socket>;  // by rank

  Loan(uint64_t id, const cuda::MappableExport& memory, std::shared_ptr<const Borrowers> borrowers)
      : id_(id),
        base_(reinterpret_cast<uintptr_t>(memory.base)),
        bytes_(memory.bytes),
        borrowers_(std::move(borrowers)) {}
  ~Loan();
  Loan(const Loan&) = delete;
  Loan& operator=(const Loan&) = delete;

  bool contains(const void* data, size_t bytes) const;
  // Whether all peers have mapped it.
  bool ready() const { return offsets_.size() == borrowers_->size(); }
  // By rank: what to add to an address here to get the one there.
  const std::map<int, uint64_t>& offsets() const { return offsets_; }

 private:
  friend class BufferLoans;

  const uint64_t id_;
  const uintptr_t base_;
  const size_t bytes_;
  const std::shared_ptr<const Borrowers> borrowers_;
  std::map<int, uint64_t> offsets_;
};

// Used under the communicator's lock.
class BufferLoans {
 public:
  // `peers`: the Unix listeners of the other ranks, by rank.
  static Result<std::unique_ptr<BufferLoans>> open(const CommId& communicator, int rank, cuda::Driver& driver,
                                                   int device, std::map<int, std::string> peers);
  // No kernel of this communicator may be running.
  ~BufferLoans();
  BufferLoans(const BufferLoans&) = delete;
  BufferLoans& operator=(const BufferLoans&) = delete;

  // Offers the allocation that holds these bytes. Fails for memory that is not mappable.
  Result<std::shared_ptr<Loan>> lend(const void* data, size_t bytes);
  // Takes the peers' offers, answers and returns. Calls nothing where no rank has registered a buffer.
  void poll();

 private:
  struct Arrivals;
  struct Lender {
    Socket socket;
    std::map<uint64_t, void*> mapped;  // by the number of the loan
  };

  BufferLoans(const CommId& communicator, int rank, cuda::Driver& driver, int device, std::map<int, std::string> peers);
  Status connect();
  void take_answers();
  void serve(Lender& lender);

  const CommId communicator_;
  const int rank_;
  cuda::Driver& driver_;
  const int device_;
  const std::map<int, std::string> peers_;
  const std::shared_ptr<Arrivals> arrivals_;
  std::vector<Lender> lenders_;
  std::shared_ptr<const Loan::Borrowers> borrowers_;  // null until the first loan
  std::map<uint64_t, std::weak_ptr<Loan>> unanswered_;
  uint64_t last_id_ = 0;
};

}  // namespace theseus
