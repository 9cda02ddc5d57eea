#include "transport/verbs/backend.h"

#include <poll.h>

#include <algorithm>
#include <bit>
#include <utility>

#include "base/env.h"
#include "base/log.h"
#include "transport/connector.h"

namespace theseus {
namespace {

// Connects the side channel, and leaves the rest to the stream.
class VerbsSendConnection final : public SendConnection {
 public:
  using Stream = std::shared_ptr<verbs::StreamSender>;
  VerbsSendConnection(TcpConnector connector, Result<Stream> stream)
      : connector_(std::move(connector)), status_(stream.status()), stream_(stream.ok() ? *stream : nullptr) {}
  ~VerbsSendConnection() override {
    if (open_) stream_->close();
  }

  Result<bool> establish() override {
    THESEUS_TRY(status_);
    Result<bool> done = connector_.advance();
    open_ = done.ok() && *done;
    if (open_) stream_->start(connector_.take_socket());
    return done;
  }
  Result<Moved> send(std::span<const OutgoingMessage> messages, size_t offset, size_t limit) override {
    return stream_->send(messages, offset, limit);
  }
  void detach() override { stream_->detach(); }
  bool try_detach() override { return stream_->try_detach(); }
  Result<std::optional<Receipt>> next_receipt() override { return stream_->next_receipt(); }
  void shut_down() override { stream_->close(); }
  void wait_for_room(WaitSet& waits) const override {
    open_ ? stream_->wait_for_room(waits) : connector_.wait_for_progress(waits);
  }
  void wait_for_receipt(WaitSet& waits) const override { stream_->wait_for_receipt(waits); }
  void wait_for_delivery(WaitSet& waits) const override { stream_->wait_for_delivery(waits); }
  std::optional<uint64_t> undelivered_bytes() override { return stream_->undelivered_bytes(); }
  bool stalled_by_receiver() override { return stream_->stalled_by_receiver(); }
  double silent_seconds() override { return stream_->silent_seconds(); }
  double delivery_rate() override { return stream_->delivery_rate(); }
  void limit_undelivered(size_t bytes) override { stream_->limit_undelivered(bytes); }
  void limit_unsent(size_t bytes) override { stream_->limit_unsent(bytes); }
  void set_dscp(uint8_t dscp) override {
    if (std::exchange(dscp_, dscp) != dscp) stream_->set_dscp(dscp);
  }
  void expect_offers() override { stream_->expect_offers(); }

 private:
  TcpConnector connector_;
  const Status status_;
  const Stream stream_;
  bool open_ = false;
  uint8_t dscp_ = 0;
};

}  // namespace

VerbsBackend::VerbsBackend(ProcessServer& server, verbs::Service& service, const CommId& communicator, int rank,
                           std::vector<verbs::Port*> ports, std::shared_ptr<verbs::Wakeup> wakeup)
    : server_(server),
      service_(service),
      communicator_(communicator),
      rank_(rank),
      ports_(std::move(ports)),
      wakeup_(std::move(wakeup)),
      inbox_(std::make_shared<Inbox<std::unique_ptr<RecvConnection>>>()),
      working_(std::make_shared<verbs::WorkingRails>()) {}

VerbsBackend::~VerbsBackend() {
  linger();
  server_.unregister_handler(communicator_, Purpose::Verbs, rank_);
}

Result<std::unique_ptr<NetBackend>> VerbsBackend::open(const CommId& communicator, int rank, int ranks,
                                                       std::vector<verbs::Port*> ports) {
  const Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  const Result<verbs::Service*> service = verbs::Service::get();
  if (!service.ok()) return service.status();
  const Result<std::shared_ptr<verbs::Wakeup>> wakeup = verbs::Wakeup::make();
  if (!wakeup.ok()) return wakeup.status();
  std::unique_ptr<VerbsBackend> backend(new VerbsBackend(**server, **service, communicator, rank, ports, *wakeup));
  // The hello's tag is the size of the rings.
  const auto accept = [inbox = backend->inbox_, &service = **service, wakeup = *wakeup, ports = std::move(ports),
                       ranks](const Hello& hello, Socket socket) {
    if (hello.source < 0 || hello.source >= ranks || hello.rail < 0 || hello.rail >= static_cast<int>(ports.size()))
      return;
    if (ports[static_cast<size_t>(hello.rail)] == nullptr) return;
    if (!std::has_single_bit(hello.tag) || hello.tag < verbs::kMinRingBytes || hello.tag > verbs::kMaxRingBytes) return;
    Result<std::unique_ptr<verbs::Ring>> ring = verbs::Ring::make(hello.tag);
    if (!ring.ok()) {
      THESEUS_WARN("%s", ring.status().message().c_str());
      return;
    }
    socket.set_data_options(0);
    const verbs::Port& port = *ports[static_cast<size_t>(hello.rail)];
    auto stream = std::make_shared<verbs::StreamReceiver>(service, port, std::move(*ring), wakeup);
    stream->start(std::move(socket));
    inbox->put(hello, std::make_unique<verbs::VerbsRecvConnection>(std::move(stream), port, hello.rail));
  };
  (*server)->register_handler(communicator, Purpose::Verbs, rank, accept);
  return std::unique_ptr<NetBackend>(std::move(backend));
}

Result<RailAddress> VerbsBackend::listen(int /*rail*/) {
  const Result<std::vector<Address>> addresses = server_.addresses();
  if (!addresses.ok()) return addresses.status();
  return address_of(addresses->front());
}

Result<std::string> VerbsBackend::describe_path(const Route& route) const {
  const Result<Address> remote = Address::decode(route.address);
  if (!remote.ok()) return remote.status();
  return ports_[static_cast<size_t>(route.rail)]->name() + ", set up through " + remote->to_string();
}

Result<std::unique_ptr<MemoryRegion>> VerbsBackend::register_memory(const MemoryRange& range) {
  using verbs::Registration;
  // Under a limit, buffers that are merely faster when registered would take the room of rings that have to be.
  if (range.device == nullptr) THESEUS_TRY(verbs::check_locked_memory(SIZE_MAX));
  auto region = std::make_unique<verbs::RailRegistrations>();
  region->by_rail.resize(ports_.size());
  for (size_t rail = 0; rail < ports_.size(); ++rail) {
    if (ports_[rail] == nullptr || (range.rail != kAllRails && std::cmp_not_equal(rail, range.rail))) continue;
    Result<std::unique_ptr<Registration>> made =
        range.device != nullptr
            ? Registration::make_on_device(*ports_[rail], range.data, range.bytes, range.device->dmabuf())
            : Registration::make(*ports_[rail], range.data, range.bytes, Registration::Access::RemoteWrite);
    if (!made.ok()) return made.status();
    region->by_rail[rail] = std::move(*made);
  }
  return std::unique_ptr<MemoryRegion>(std::move(region));
}

Status VerbsBackend::check_gpu_direct(int rail, const std::string& gpu) const {
  const Result<verbs::PciDistance> limit = verbs::parse_pci_distance(settings::gdr_level());
  if (!limit.ok()) return limit.status();
  const verbs::Port& port = *ports_[static_cast<size_t>(rail)];
  const verbs::PciDistance distance = port.distance_to(gpu);
  if (distance <= *limit) return {};
  return Status::usage("the distance from RDMA port " + port.name() + " to GPU " + gpu + " is " +
                       std::string(name_of(distance)) + ", and NCCL_NET_GDR_LEVEL is " + std::string(name_of(*limit)));
}

std::unique_ptr<SendConnection> VerbsBackend::connect(const Route& route, size_t buffer_bytes, double timeout_seconds) {
  const Hello hello{.communicator = communicator_,
                    .purpose = Purpose::Verbs,
                    .source = rank_,
                    .destination = route.peer,
                    .rail = route.peer_rail,
                    .channel = route.channel,
                    .tag = std::bit_ceil(std::clamp(buffer_bytes, verbs::kMinRingBytes, verbs::kMaxRingBytes))};
  const Address remote = Address::decode(route.address).value();  // describe_path() has accepted it
  TcpConnector connector(route, {}, remote, hello, timeout_seconds, 0);
  Result<std::unique_ptr<verbs::Ring>> ring = verbs::Ring::make(hello.tag);
  if (!ring.ok()) return std::make_unique<VerbsSendConnection>(std::move(connector), ring.status());
  const verbs::Port& port = *ports_[static_cast<size_t>(route.rail)];
  auto stream = std::make_shared<verbs::StreamSender>(service_, port, std::move(*ring), wakeup_, route, working_);
  senders_.push_back(stream);
  return std::make_unique<VerbsSendConnection>(std::move(connector), std::move(stream));
}

std::unique_ptr<RecvConnection> VerbsBackend::accept(int peer, int rail, int channel, size_t /*buffer_bytes*/) {
  return inbox_->take(peer, rail, channel);
}

void VerbsBackend::reset_arrival_event() {
  inbox_->reset_event();
  wakeup_->reset();
}

void VerbsBackend::flush_arrivals() { server_.flush_arrivals(); }

void VerbsBackend::linger() {
  const Deadline deadline = Deadline::after(verbs::kLingerSeconds);
  for (const std::weak_ptr<verbs::StreamSender>& each : senders_) {
    const std::shared_ptr<verbs::StreamSender> sender = each.lock();
    while (sender != nullptr && sender->delivering() && !deadline.expired()) ::poll(nullptr, 0, 1);
  }
}

}  // namespace theseus
