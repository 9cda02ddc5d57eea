// Sends and receives with tags and any-source matching, over ports that know neither.
//
// Each direction between two ranks is one stream of frames. A small message follows its header at once, and waits at
// the receiver if no receive matches it yet. A large one is only offered; its bytes move when a matching receive has
// accepted it, straight into that tensor. A sender that is kEagerWindow ahead of the receives offers everything, which
// bounds the receiver's memory. Nothing here blocks, and one thread at a time uses a mailbox.
#pragma once

#include <array>
#include <list>
#include <map>
#include <optional>

#include "engines/host/execution/transfer.h"
#include "process_group/request.h"

namespace theseus::pg {

inline constexpr size_t kLargestEagerMessage = 1 << 20;
inline constexpr size_t kEagerWindow = 64 << 20;

// torch's name of an element type, padded with zeros.
using TypeName = std::array<char, 24>;
TypeName type_name_of(std::string_view name);

// One send or receive.
struct Posted {
  bool sends = false;
  int peer = 0;  // kAnySource
  int tag = 0;   // negative ones are the group's own
  std::byte* data = nullptr;
  size_t bytes = 0;  // a receive takes messages up to this long
  TypeName type{};
  std::shared_ptr<Request> request;
};

struct FrameHeader {
  enum class Kind : uint32_t {
    None,    // no frame
    Eager,   // a message; its bytes follow
    Offer,   // a message that waits at the sender, under `id`
    Accept,  // a receive has matched offer `id`
    Refuse,  // that receive does not fit the message
    Data,    // the bytes of offer `id` follow
    Credit,  // receives have taken `bytes` of the eager window
  };
  Kind kind = Kind::None;
  int32_t tag = 0;
  uint64_t bytes = 0;
  uint64_t id = 0;
  TypeName type{};
};

class Mailbox {
 public:
  // What a mailbox needs of the transport.
  class Transport {
   public:
    virtual ~Transport() = default;
    virtual SendTransfer send(int peer, const void* data, size_t bytes, const SignatureTag& tag) = 0;
    virtual RecvTransfer receive(int peer, void* data, size_t bytes, const SignatureTag& tag) = 0;
  };

  Mailbox(int rank, int size, Transport& transport) : rank_(rank), size_(size), transport_(transport) {}

  void post(Posted posted);
  // Makes progress without blocking. Returns whether there was any.
  bool advance();
  // Ends the sends that are completely in their ports, except those to the ranks in `unsent`, whose ports still need
  // this process. So a message whose send has ended arrives even if its sender dies. Returns whether any send ended.
  bool confirm_written(const std::vector<int>& unsent);

  // Whether advance() has anything to do.
  bool busy() const;
  // Whether a message to another rank is still to be written.
  bool sending() const;
  // The ranks that a send or receive depends on.
  std::vector<int> awaited_peers() const;
  // The send or receive that has been waited for longest; null where none is waited for.
  const Posted* longest_awaited() const;

  // `peer` has left: sends to it fail with `why`, now and later. What it sent before can still be received.
  void depart(int peer, const Status& why);
  // Receives from a rank that has left fail once the port that they wait at is `exhausted`. A receive from any source
  // fails when that holds for all other ranks.
  void drain_departed(const std::function<bool(RecvPort&)>& exhausted);
  // Ends the receives with `tag` that no message has matched, or all of them.
  void cancel_receives(std::optional<int> tag, const Status& why);
  // Ends every send and receive.
  void fail(const Status& why);

 private:
  // A message that no receive has matched yet.
  struct Unexpected {
    int source = 0;
    FrameHeader header;
    std::vector<std::byte> payload;  // of an eager message
    Posted own_send;                 // of a message from this rank to itself
  };
  struct Outgoing {
    FrameHeader header;
    Posted send;  // where bytes follow the header
  };
  struct Peer {
    Status gone;             // why it can no longer be sent to
    bool exhausted = false;  // and it will send nothing more
    std::deque<Outgoing> outgoing;
    std::optional<SendTransfer> writing;  // of the first of `outgoing`
    bool writing_payload = false;
    std::map<uint64_t, Posted> offered;
    uint64_t next_offer = 0;
    size_t eager_ahead = 0;  // of the window, as far as this sender knows

    FrameHeader header;  // being read, or of the payload being read
    std::optional<RecvTransfer> reading;
    bool reading_payload = false;
    Posted target;                 // of that payload, where a receive has matched it
    std::vector<std::byte> spare;  // otherwise the payload goes here
    std::map<uint64_t, Posted> accepted;
    int receives = 0;        // in `receives_`, that name this rank
    size_t eager_taken = 0;  // since the last credit
  };

  void post_send(Posted send);
  void post_receive(Posted receive);
  void arrive(Unexpected message);
  Posted take_receive(int source, int tag);
  void deliver(Unexpected message, Posted receive);
  void return_credit(int source, const FrameHeader& header);
  bool must_read(const Peer& peer) const;
  Result<bool> write(int rank, Peer& peer);
  // `anyway`: also where nothing waits for a frame.
  Result<bool> read(int rank, Peer& peer, bool anyway);
  bool note(int rank, const Result<bool>& moved);
  void begin_reading(int rank, Peer& peer, void* data, size_t bytes);
  Status take_header(int rank, Peer& peer);
  void expect_payload(int rank, Peer& peer);
  void take_payload(int rank, Peer& peer);
  void lose(int rank, const Status& why);
  bool alone() const;
  void end_receives(const std::function<bool(const Posted&)>& chosen, const Status& why);

  const int rank_;
  const int size_;
  Transport& transport_;
  std::map<int, Peer> peers_;   // made at first use
  std::list<Posted> receives_;  // unmatched, in the order of posting
  int any_source_receives_ = 0;
  std::vector<Posted> written_;       // sends that wait for confirm_written()
  std::list<Unexpected> unexpected_;  // in the order of arrival
  int own_sends_ = 0;                 // among them
  int last_source_ = -1;              // advance() begins behind it, so that no rank starves the others
  int exhausted_peers_ = 0;
};

}  // namespace theseus::pg
