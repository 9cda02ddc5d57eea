#include "transport/verbs/backend.h"

#include <poll.h>

#include <algorithm>
#include <bit>
#include <filesystem>
#include <functional>
#include <utility>

#include "base/env.h"
#include "base/log.h"

namespace theseus {
namespace {

class VerbsSendConnection final : public SendConnection {
 public:
  using Stream = std::shared_ptr<verbs::StreamSender>;
  explicit VerbsSendConnection(Result<Stream> stream)
      : status_(stream.status()), stream_(stream.ok() ? *stream : nullptr) {}
  ~VerbsSendConnection() override {
    if (stream_ != nullptr) stream_->close();
  }

  Result<bool> establish() override {
    THESEUS_TRY(status_);
    return stream_->establish();
  }
  Result<Moved> send(std::span<const OutgoingMessage> messages, size_t offset, size_t limit) override {
    return stream_->send(messages, offset, limit);
  }
  void detach() override { stream_->detach(); }
  bool try_detach() override { return stream_->try_detach(); }
  Result<std::optional<Receipt>> next_receipt() override { return stream_->next_receipt(); }
  void shut_down() override { stream_->close(); }
  void wait_for_room(WaitSet& waits) const override {
    if (stream_ != nullptr) stream_->wait_for_room(waits);
  }
  void wait_for_receipt(WaitSet& waits) const override { stream_->wait_for_receipt(waits); }
  void wait_for_delivery(WaitSet& waits) const override { stream_->wait_for_delivery(waits); }
  std::optional<uint64_t> undelivered_bytes() override { return stream_->undelivered_bytes(); }
  bool stalled_by_receiver() override { return stream_->stalled_by_receiver(); }
  Status status() override { return stream_->status(); }
  double silent_seconds() override { return 0; }  // the stream times an outage itself
  double delivery_rate() override { return stream_->delivery_rate(); }
  void limit_undelivered(size_t bytes) override { stream_->limit_undelivered(bytes); }
  void limit_unsent(size_t bytes) override { stream_->limit_unsent(bytes); }
  void set_mark(Mark mark) override {
    if (std::exchange(mark_, mark) != mark) stream_->set_class(verbs::class_of(mark));
  }
  void expect_offers() override { stream_->expect_offers(); }

 private:
  const Status status_;
  const Stream stream_;
  Mark mark_;
};

}  // namespace

VerbsBackend::VerbsBackend(ProcessServer& server, verbs::Service& service, const CommId& communicator, int rank,
                           Peers peers, Domains domains, std::shared_ptr<verbs::Wakeup> wakeup)
    : server_(server),
      service_(service),
      communicator_(communicator),
      rank_(rank),
      peers_(std::move(peers)),
      domains_(std::move(domains)),
      wakeup_(std::move(wakeup)),
      working_(std::make_shared<verbs::WorkingRails>()) {}

// Once the handler is replaced and the channels are retired, the watch thread no longer uses this object.
VerbsBackend::~VerbsBackend() {
  linger();
  FrameSession::refuse_all(server_, communicator_, Purpose::Verbs, rank_);
  server_.loop().run([this] {
    for (const auto* channels : {&outgoing_, &incoming_}) {
      for (const auto& [peer, channel] : *channels) channel->retire();
    }
  });
}

Result<std::unique_ptr<NetBackend>> VerbsBackend::open(const CommId& communicator, int rank, Peers peers,
                                                       std::vector<verbs::Port*> ports) {
  const Result<ProcessServer*> server = ProcessServer::get();
  if (!server.ok()) return server.status();
  const Result<verbs::Service*> service = verbs::Service::get();
  if (!service.ok()) return service.status();
  const Result<std::shared_ptr<verbs::Wakeup>> wakeup = verbs::Wakeup::make();
  if (!wakeup.ok()) return wakeup.status();
  Domains domains(ports.size());
  for (size_t rail = 0; rail < ports.size(); ++rail) {
    if (ports[rail] == nullptr) continue;
    const Result<verbs::Domain> made = verbs::Domain::make(*ports[rail]);
    if (!made.ok()) return made.status();
    domains[rail] = *made;
  }
  std::unique_ptr<VerbsBackend> backend(
      new VerbsBackend(**server, **service, communicator, rank, std::move(peers), std::move(domains), *wakeup));
  (*server)->register_handler(communicator, Purpose::Verbs, rank,
                              [self = backend.get()](const Hello& hello, Socket socket) {
                                self->accept_side_channel(hello, std::move(socket));
                              });
  return std::unique_ptr<NetBackend>(std::move(backend));
}

std::shared_ptr<verbs::SideChannel> VerbsBackend::make_side_channel(int peer) const {
  return std::make_shared<verbs::SideChannel>(
      server_, verbs::SideChannel::Options{peers_.listeners[static_cast<size_t>(peer)], peers_.patience});
}

void VerbsBackend::accept_side_channel(const Hello& hello, Socket socket) {
  if (hello.source < 0 || hello.source >= std::ssize(peers_.listeners)) return FrameSession::refuse(socket);
  std::shared_ptr<verbs::SideChannel>& channel = incoming_[hello.source];
  if (channel == nullptr) channel = make_side_channel(hello.source);
  channel->accept(hello, std::move(socket), std::bind_front(&VerbsBackend::admit, this, hello.source));
}

bool VerbsBackend::admit(int peer, const std::shared_ptr<verbs::SideChannel>& channel, uint32_t connection,
                         const verbs::StreamRequest& request) {
  const auto& [rail, number, bytes, lanes] = request;
  if (rail < 0 || rail >= rails() || !domains_[static_cast<size_t>(rail)].has_value()) return false;
  if (!std::has_single_bit(bytes) || bytes < verbs::kMinRingBytes || bytes > verbs::kMaxRingBytes) return false;
  if (lanes == 0 || lanes > verbs::kMaxLanes) return false;
  Result<std::unique_ptr<verbs::Ring>> ring = verbs::Ring::make(bytes, /*receives=*/true);
  if (!ring.ok()) {
    THESEUS_WARN("%s", ring.status().message().c_str());
    return false;
  }
  auto stream = std::make_shared<verbs::StreamReceiver>(service_, domain_of(rail), std::move(*ring), wakeup_, channel);
  stream->start(connection, request);
  inbox_.put({.communicator = communicator_, .source = peer, .rail = rail, .channel = number},
             std::make_unique<verbs::VerbsRecvConnection>(std::move(stream), domain_of(rail), rail));
  return true;
}

Result<RailAddress> VerbsBackend::listen(int /*rail*/) {
  const Result<std::vector<Address>> addresses = server_.addresses();
  if (!addresses.ok()) return addresses.status();
  return address_of(addresses->front());
}

Result<std::string> VerbsBackend::describe_path(const Route& route) const {
  const Result<Address> remote = Address::decode(route.address);
  if (!remote.ok()) return remote.status();
  return domain_of(route.rail).port().name() + ", set up through " + remote->to_string();
}

Status VerbsBackend::register_on(int rail, const MemoryRange& range, verbs::RailRegistrations& region) const {
  using verbs::Registration;
  const std::optional<verbs::Domain>& domain = domains_[static_cast<size_t>(rail)];
  std::unique_ptr<Registration>& registration = region.by_rail[static_cast<size_t>(rail)];
  if (!domain.has_value() || registration != nullptr) return {};
  Result<std::unique_ptr<Registration>> made =
      range.device != nullptr ? Registration::make_on_device(*domain, range.data, range.bytes, {range.device->dmabuf()},
                                                             Registration::Access::RemoteWrite)
                              : Registration::make(*domain, range.data, range.bytes, Registration::Access::RemoteWrite);
  if (!made.ok()) return made.status();
  registration = std::move(*made);
  region.for_copies.push_back(registration.get());
  return {};
}

Result<std::unique_ptr<MemoryRegion>> VerbsBackend::register_memory(const MemoryRange& range) {
  // Under a limit, buffers that are merely faster when registered would take the room of rings that have to be.
  if (range.device == nullptr) THESEUS_TRY(verbs::check_locked_memory(SIZE_MAX));
  if (range.device == nullptr && verbs::library()->hides_pages_from_children)
    return Status::system("a forked child would lack its pages, before Linux 5.12 or rdma-core 35");
  auto region = std::make_unique<verbs::RailRegistrations>();
  region->by_rail.resize(domains_.size());
  region->copies = copies_;
  for (int rail = 0; rail < rails(); ++rail) {
    if (range.rails.empty() || std::ranges::count(range.rails, rail) > 0)
      THESEUS_TRY(register_on(rail, range, *region));
  }
  // Failover has to reach a GPU's memory when its NIC is dead, so the nearest other NIC registers it too.
  if (range.device != nullptr && region->for_copies.size() == 1) {
    const std::string own = std::filesystem::path(region->for_copies[0]->domain().port().pci_folder()).filename();
    std::multimap<verbs::PciDistance, int> by_distance;
    for (int rail = 0; rail < rails(); ++rail) {
      if (domains_[static_cast<size_t>(rail)].has_value())
        by_distance.emplace(domain_of(rail).port().distance_to(own), rail);
    }
    for (const auto& [distance, rail] : by_distance) {
      if (region->for_copies.size() == 1) (void)register_on(rail, range, *region);
    }
  }
  return std::unique_ptr<MemoryRegion>(std::move(region));
}

Status VerbsBackend::check_gpu_direct(int rail, const std::string& gpu) const {
  const Result<verbs::PciDistance> limit = verbs::parse_pci_distance(settings::gdr_level());
  if (!limit.ok()) return limit.status();
  if (!domains_[static_cast<size_t>(rail)].has_value()) return Status::usage("the rail leads to no peer");
  const verbs::Port& port = domain_of(rail).port();
  const verbs::PciDistance distance = port.distance_to(gpu);
  if (distance <= *limit) return {};
  return Status::usage("the distance from RDMA port " + port.name() + " to GPU " + gpu + " is " +
                       std::string(name_of(distance)) + ", and NCCL_NET_GDR_LEVEL is " + std::string(name_of(*limit)));
}

// The side channel has the time limit.
std::unique_ptr<SendConnection> VerbsBackend::connect(const Route& route, size_t buffer_bytes,
                                                      double /*timeout_seconds*/) {
  const verbs::StreamRequest request{
      .rail = route.peer_rail,
      .channel = route.channel,
      .ring_bytes = std::bit_ceil(std::clamp(buffer_bytes, verbs::kMinRingBytes, verbs::kMaxRingBytes)),
      .lanes = static_cast<uint32_t>(std::min<size_t>(fabric_classes().count() + verbs::kOwnLanes, verbs::kMaxLanes))};
  Result<std::unique_ptr<verbs::Ring>> ring = verbs::Ring::make(request.ring_bytes, /*receives=*/false);
  if (!ring.ok()) return std::make_unique<VerbsSendConnection>(ring.status());
  std::shared_ptr<verbs::SideChannel>& channel = outgoing_[route.peer];
  if (channel == nullptr) {
    channel = make_side_channel(route.peer);
    channel->dial(
        {.communicator = communicator_, .purpose = Purpose::Verbs, .source = rank_, .destination = route.peer});
  }
  auto stream = std::make_shared<verbs::StreamSender>(service_, domain_of(route.rail), std::move(*ring), wakeup_,
                                                      channel, route, working_, request.lanes);
  stream->start(request);
  senders_.push_back(stream);
  return std::make_unique<VerbsSendConnection>(std::move(stream));
}

std::unique_ptr<RecvConnection> VerbsBackend::accept(int peer, int rail, int channel, size_t /*buffer_bytes*/) {
  return inbox_.take(peer, rail, channel);
}

void VerbsBackend::reset_arrival_event() {
  inbox_.reset_event();
  wakeup_->reset();
}

void VerbsBackend::flush_arrivals() { server_.flush_arrivals(); }

Status VerbsBackend::status() const {
  THESEUS_TRY(inbox_.status());
  return working_->status();
}

void VerbsBackend::linger() {
  const auto is_delivering = [](const std::weak_ptr<verbs::StreamSender>& each) {
    const std::shared_ptr<verbs::StreamSender> sender = each.lock();
    return sender != nullptr && sender->delivering();
  };
  // All are asked in each round, so that their time limits run together.
  while (std::ranges::count_if(senders_, is_delivering) > 0) ::poll(nullptr, 0, 1);
}

}  // namespace theseus
