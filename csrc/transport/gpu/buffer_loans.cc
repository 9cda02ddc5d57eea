#include "transport/gpu/buffer_loans.h"

#include <poll.h>

#include <algorithm>
#include <mutex>
#include <utility>

#include "base/log.h"
#include "bootstrap/process_server.h"
#include "drivers/cuda/deferred_free.h"
#include "drivers/cuda/device_activity.h"

namespace theseus {
namespace {

// From the owner, `value` is the size of the allocation, whose descriptor follows, or 0 to end the loan. From the peer,
// it is the address of its mapping; a peer that cannot map the allocation does not answer.
struct LoanMessage {
  uint64_t id = 0;
  uint64_t value = 0;
};

// Both ends write whole messages at once, so this is only for a peer that has stopped in the middle of one.
constexpr double kLoanMessageSeconds = 0.1;

Deadline loan_deadline() { return Deadline::after(kLoanMessageSeconds); }

bool has_event(const Socket& socket, short event) {
  pollfd wanted{socket.fd(), event, 0};
  return ::poll(&wanted, 1, 0) > 0;
}

}  // namespace

Loan::~Loan() {
  const LoanMessage end{id_, 0};
  for (const auto& [peer, socket] : *borrowers_) (void)socket.send_all(&end, sizeof end, loan_deadline());
}

bool Loan::contains(const void* data, size_t bytes) const {
  const uintptr_t offset = reinterpret_cast<uintptr_t>(data) - base_;
  return offset < bytes_ && bytes <= bytes_ - offset;
}

// The connections that the watch thread has accepted.
struct BufferLoans::Arrivals {
  std::mutex mutex;
  std::vector<Socket> sockets;
};

BufferLoans::BufferLoans(const CommId& communicator, int rank, cuda::Driver& driver, int device,
                         std::map<int, std::string> peers)
    : communicator_(communicator),
      rank_(rank),
      driver_(driver),
      device_(device),
      peers_(std::move(peers)),
      arrivals_(std::make_shared<Arrivals>()) {}

Result<std::unique_ptr<BufferLoans>> BufferLoans::open(const CommId& communicator, int rank, cuda::Driver& driver,
                                                       int device, std::map<int, std::string> peers) {
  const Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  auto loans = std::unique_ptr<BufferLoans>(new BufferLoans(communicator, rank, driver, device, std::move(peers)));
  const auto accept = [arrivals = loans->arrivals_](const Hello&, Socket socket) {
    const std::lock_guard lock(arrivals->mutex);
    if (socket.peer_is_same_user()) arrivals->sockets.push_back(std::move(socket));
  };
  (*server)->register_handler(communicator, Purpose::Loans, rank, accept);
  return loans;
}

BufferLoans::~BufferLoans() {
  if (const Result<ProcessServer*> server = ProcessServer::get(); server.ok()) {
    (*server)->unregister_handler(communicator_, Purpose::Loans, rank_);
  }
  for (const Lender& lender : lenders_) {
    for (const auto& [id, memory] : lender.mapped) cuda::DeferredFreeList::of(driver_, device_).add_memory(memory);
  }
}

Status BufferLoans::connect() {
  Loan::Borrowers borrowers;
  for (const auto& [peer, listener] : peers_) {
    const Hello hello{.communicator = communicator_, .purpose = Purpose::Loans, .source = rank_, .destination = peer};
    Result<Socket> socket = ProcessServer::connect_unix(listener, hello, Deadline::after(1));
    if (!socket.ok()) return socket.status();
    if (!socket->peer_is_same_user()) return Status::system("rank " + std::to_string(peer) + " is of another user");
    borrowers[peer] = std::move(*socket);
  }
  borrowers_ = std::make_shared<const Loan::Borrowers>(std::move(borrowers));
  return {};
}

Result<std::shared_ptr<Loan>> BufferLoans::lend(const void* data, size_t bytes) {
  const Result<cuda::MappableExport> memory = driver_.export_mappable(device_, data);
  if (!memory.ok()) return memory.status();
  if (borrowers_ == nullptr) THESEUS_TRY(connect());
  // An offer and its descriptor must not be cut apart, so there has to be room for both.
  const auto has_room = [](const auto& borrower) { return has_event(borrower.second, POLLOUT); };
  if (!std::ranges::all_of(*borrowers_, has_room)) return Status::remote("a peer has yet to take many earlier offers");
  const LoanMessage offer{++last_id_, memory->bytes};
  auto loan = std::make_shared<Loan>(offer.id, *memory, borrowers_);
  if (!loan->contains(data, bytes)) return Status::argument("it spans several allocations");
  for (const auto& [peer, socket] : *borrowers_) {
    THESEUS_TRY(socket.send_all(&offer, sizeof offer, loan_deadline()));
    THESEUS_TRY(socket.send_descriptor(memory->descriptor.get(), "L", 1, loan_deadline()));
  }
  unanswered_[offer.id] = loan;
  return loan;
}

void BufferLoans::poll() {
  {
    const std::lock_guard lock(arrivals_->mutex);
    for (Socket& socket : std::exchange(arrivals_->sockets, {})) lenders_.push_back({std::move(socket), {}});
  }
  for (Lender& lender : lenders_) {
    if (!lender.socket.valid() || !has_event(lender.socket, POLLIN)) continue;
    cuda::DeviceActivity::of(driver_, device_).run_if_idle([&] { serve(lender); });
  }
  if (!unanswered_.empty()) take_answers();
}

// The mappings of an owner that has gone stay, since a message of it may still refer to one.
void BufferLoans::serve(Lender& lender) {
  while (lender.socket.valid() && has_event(lender.socket, POLLIN)) {
    LoanMessage message;
    if (!lender.socket.recv_all(&message, sizeof message, loan_deadline()).ok()) return lender.socket.close();
    if (message.value == 0) {
      if (const auto ended = lender.mapped.extract(message.id)) (void)driver_.release(device_, ended.mapped());
      continue;
    }
    char byte = 0;
    const Result<Fd> descriptor = lender.socket.recv_descriptor(&byte, 1, loan_deadline());
    if (!descriptor.ok()) return lender.socket.close();
    const Result<void*> mapped = driver_.import_mappable(device_, *descriptor, message.value);
    if (!mapped.ok()) {
      THESEUS_INFO(kLogInit, "rank %d cannot map a registered buffer: %s", rank_, mapped.status().message().c_str());
      continue;
    }
    lender.mapped[message.id] = *mapped;
    message.value = reinterpret_cast<uintptr_t>(*mapped);
    (void)lender.socket.send_all(&message, sizeof message, loan_deadline());
  }
}

void BufferLoans::take_answers() {
  for (const auto& [peer, socket] : *borrowers_) {
    LoanMessage answer;
    while (has_event(socket, POLLIN) && socket.recv_all(&answer, sizeof answer, loan_deadline()).ok()) {
      const auto found = unanswered_.find(answer.id);
      const std::shared_ptr<Loan> loan = found == unanswered_.end() ? nullptr : found->second.lock();
      if (loan != nullptr) loan->offsets_[peer] = answer.value - loan->base_;
    }
  }
  std::erase_if(unanswered_, [](const auto& entry) {
    const std::shared_ptr<Loan> loan = entry.second.lock();
    return loan == nullptr || loan->ready();
  });
}

}  // namespace theseus
