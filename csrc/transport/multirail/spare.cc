#include "transport/multirail/spare.h"

namespace theseus {
namespace {

constexpr size_t kSpareBuffer = 64 << 10;  // small, as another rail may be free for the next message sooner
constexpr uint64_t kSpareSampleNs = 1'000'000;
constexpr uint64_t kReadReceiptsNs = 300'000;

}  // namespace

SpareSender::SpareSender(const RailContext& context, Route route)
    : context_(context), sender_(context, std::move(route), kSpareBuffer) {
  establish();
}

void SpareSender::establish() {
  if (const Status established = sender_.establish(); !established.ok()) lose(established);
}

bool SpareSender::resend(RailSendPort& port, uint64_t sequence) {
  if (const Status copied = message_.copy(port.window().message(sequence), context_.slot_bytes); !copied.ok()) {
    if (copied.code() != Code::SystemError) port.fail(copied);  // memory may come back, but a GPU does not
    return false;
  }
  sender_.connection().set_mark(message_.header().mark);
  port.update(&SendWindow::assign, sequence);
  port.flow().rescued_messages.fetch_add(1, std::memory_order_relaxed);
  port.flow().rescued_bytes.fetch_add(message_.header().bytes, std::memory_order_relaxed);
  load(port.route(), &port);
  return true;
}

void SpareSender::query(const RailSendPort& port) {
  if (!message_.reserve(0, context_.slot_bytes)) return;
  message_.set_header({}).kind = MessageHeader::kQuery;
  load(port.route(), nullptr);
}

void SpareSender::load(const Route& route, RailSendPort* port) {
  message_.header().rail = static_cast<uint32_t>(route.pair);
  message_.header().channel = static_cast<uint32_t>(route.channel);
  port_ = port;
  loaded_ = true;
  sent_ = 0;
}

void SpareSender::progress(uint64_t now, bool heard_elsewhere, const OnReceipt& on_receipt) {
  if (sender_.connecting()) establish();
  while (loaded_ && send_once()) {
  }
  if (loaded_) sender_.meter().begin_backlog(now);
  if (sender_.open() && now >= read_at_ns_) {
    read_at_ns_ = now + kReadReceiptsNs;
    read_receipts(on_receipt);
  }
  if (sender_.open() && now >= sample_at_ns_ && (in_flight_bytes() > 0 || sender_.meter().backlogged())) sample(now);
  if (const Status checked = sender_.check(now, heard_elsewhere); !checked.ok()) lose(checked);
}

void SpareSender::check_idle(uint64_t now) {
  if (const Status checked = sender_.check_idle(now); !checked.ok()) lose(checked);
  if (sender_.owes_count()) sender_.reconnect(now);
}

// True if the backend took all that it was offered.
bool SpareSender::send_once() {
  const size_t limit = sender_.throttle().allowance();
  if (limit == 0) return false;
  const OutgoingMessage message = message_.outgoing();
  const Result<Moved> moved = sender_.send({&message, 1}, sent_, limit);
  if (!moved.ok()) {
    lose(moved.status());
    return false;
  }
  sent_ += moved->bytes;
  loaded_ = sent_ < message.length();
  sender_.meter().handed_over(moved->bytes, loaded_ ? 0 : 1);
  if (!loaded_ && port_ != nullptr) {
    in_flight_.push_back({port_, message.header->sequence, sender_.meter().handed(), message.length()});
    in_flight_bytes_ += message.length();
    port_->update(&SendWindow::on_resent, message.header->sequence);
  }
  return moved->more;
}

void SpareSender::read_receipts(const OnReceipt& on_receipt) {
  for (;;) {
    const Result<std::optional<Receipt>> next = sender_.connection().next_receipt();
    if (!next.ok()) return lose(next.status());
    const std::optional<Receipt>& receipt = *next;
    if (!receipt.has_value()) return;
    if (receipt->magic != Receipt::kMagic)
      return lose(Status::remote("malformed receipt from " + sender_.route().describe()));
    on_receipt(*receipt);
  }
}

void SpareSender::sample(uint64_t now) {
  sample_at_ns_ = now + kSpareSampleNs;
  const std::optional<uint64_t> undelivered = sender_.connection().undelivered_bytes();
  if (!undelivered.has_value()) return;
  sender_.meter().sample(now, *undelivered, 0, loaded_);
  std::erase_if(in_flight_, [this](const InFlight& message) {
    if (context_.paced()) {
      if (!message.port->window().has_arrived(message.sequence)) return false;
      confirmed_bytes_ += message.bytes;
    } else {
      if (message.end > sender_.meter().acknowledged()) return false;
      message.port->update(&SendWindow::on_arrived, message.sequence);
    }
    in_flight_bytes_ -= message.bytes;
    return true;
  });
}

uint64_t SpareSender::in_flight_bytes() const {
  if (!alive()) return 0;
  const FlowMeter& meter = sender_.meter();
  const uint64_t in_backend = context_.paced() ? in_flight_bytes_ : meter.handed() - meter.acknowledged();
  return in_backend + (loaded_ ? message_.length() - sent_ : 0);
}

void SpareSender::add_to(PathSample& sample) const {
  sample.acknowledged += sender_.meter().acknowledged();
  sample.arrived += context_.paced() ? confirmed_bytes_ : sender_.meter().acknowledged();
  sample.in_flight += in_flight_bytes();
}

void SpareSender::give_back() {
  for (const InFlight& message : in_flight_) message.port->update(&SendWindow::unassign, message.sequence);
  in_flight_.clear();
  in_flight_bytes_ = 0;
  if (loaded_ && port_ != nullptr) {
    port_->update(&SendWindow::unassign, message_.header().sequence);
    port_ = nullptr;
    loaded_ = sent_ > 0;  // the connection needs the rest of a message that it has begun
  }
}

void SpareSender::lose(const Status& why) {
  give_back();
  sender_.close(why);
  loaded_ = false;
}

void SpareSender::add_waits(WaitSet& waits) const {
  sender_.add_waits(waits, loaded_);
  if (sender_.open()) sender_.connection().wait_for_receipt(waits);
}

SpareReceiver::SpareReceiver(const RailContext& context, int rail, int channel,
                             std::unique_ptr<RecvConnection> connection, Deliver deliver)
    : rail_(rail),
      channel_(channel),
      slot_bytes_(context.slot_bytes),
      throttle_(context, rail, Direction::Ingress),
      connection_(std::move(connection)),
      deliver_(std::move(deliver)) {}

Status SpareReceiver::progress() {
  bool drained = false;
  for (bool more = true; more && status_.ok();) {
    const size_t limit = throttle_.allowance();
    const Moved moved = connection_->receive(*this, limit);
    throttle_.charge(moved.bytes);
    more = moved.more;
    drained = limit > 0 && moved.bytes == 0;
  }
  if (!status_.ok() || connection_->end() != nullptr || (superseded_ && drained)) connection_.reset();
  return status_;
}

Payload SpareReceiver::begin_message(const MessageHeader& header) {
  if (header.magic != MessageHeader::kMagic || header.bytes > slot_bytes_) {
    status_ = Status::internal("malformed message on the spare connection of rail " + std::to_string(rail_) +
                               ": check that all ranks run the same version of the library");
  } else if (!message_.reserve(header.bytes, slot_bytes_)) {
    status_ = Status::system("no memory for messages that come over another rail");
  }
  if (!status_.ok()) return {};
  message_.set_header(header);
  return message_.payload();
}

void SpareReceiver::add_waits(WaitSet& waits) const {
  if (alive() && !throttle_.add_wait(waits)) connection_->wait_for_data(waits);
}

}  // namespace theseus
