#include "unit/rdma_paths/plugin_job.h"

#include "net_plugin/abi.h"
#include "net_plugin/host_records.h"
#include "net_plugin/rdma/receiver.h"
#include "net_plugin/rdma/sender.h"
#include "net_plugin/setup.h"

namespace theseus::simulated {
namespace {

using nccl_net::kReceiver;
using nccl_net::kSender;

constexpr size_t kMostMessages = 400;  // of a mixed burst

// Control sessions refer to them, and outlast a job.
std::array<nccl_net::Process, 2>& processes() {
  static std::array<nccl_net::Process, 2> both;
  return both;
}

NicId id_of(int host, int rail) { return 1 + static_cast<NicId>(host) * kMostNics + static_cast<NicId>(rail); }
int host_of(const PluginJob::Shape& shape, int side) { return shape.source ^ side; }

Peer peer_of(World& world, int host, bool over_tcp) {
  Peer peer;
  peer.host = peer.host_name = peer.network = "host" + std::to_string(host);
  peer.server = {World::address_of(host)};
  peer.slots = 2;
  peer.rdma.usable = !over_tcp;
  for (int rail = 0; rail < world.nics; ++rail) {
    peer.rails.push_back(over_tcp ? World::address_of(host, 1 + rail) : peer.server[0]);
    peer.nics.push_back(id_of(host, rail));
    peer.attachments.push_back({.name = world.fabric.nic(host, rail).name, .megabits = 400'000});
    if (!over_tcp) continue;
    peer.attachments.back().address = peer.rails.back().with_port(0);
    peer.attachments.back().prefix = 24;
  }
  if (!over_tcp) peer.rdma.ports = peer.attachments;
  return peer;
}

void forget_records(int host, int nics) {
  for (int path = 0; path < nics * nics; ++path) {
    const nccl_net::PathRecords records = nccl_net::records_of(id_of(host, path / nics), id_of(1 - host, path % nics));
    std::construct_at(records.nic);
    std::construct_at(records.path);
  }
}

std::array<std::shared_ptr<nccl_net::Control>, 2> meet(World& world, const PluginJob::Shape& shape) {
  char handle[nccl_net::kHandleBytes];
  nccl_net::Listener listener(processes()[1 - shape.source], {shape.rails[kReceiver]}, handle);
  std::shared_ptr<nccl_net::Control> sender, receiver;
  for (; sender == nullptr || receiver == nullptr; world.pause(4 * world.kernel.latency)) {
    if (sender == nullptr)
      sender = nccl_net::connect_to(processes()[shape.source], {shape.rails[kSender]}, handle).value();
    if (receiver == nullptr) receiver = listener.accept().value();
  }
  return {sender, receiver};
}

NcclBuffer& buffer_of(const PluginJob::Side& side, size_t message) {
  return *side.buffers[message % side.buffers.size()];
}

NcclBuffer& prepare(const PluginJob::Connection& connection, int side, size_t message) {
  NcclBuffer& buffer = buffer_of(connection.sides[side], message);
  buffer.label = connection.first_label + message;
  buffer.bytes = connection.sizes[message];
  buffer.written.clear();
  return buffer;
}

// Tags are listed in reverse, so that sends do not take the offers in their order.
std::vector<nccl_net::Buffer> group_from(const PluginJob::Connection& connection, size_t first) {
  const PluginJob::Side& side = connection.sides[kReceiver];
  std::vector<nccl_net::Buffer> group;
  for (size_t tag = connection.shape.group; tag-- > 0;)
    group.push_back({buffer_of(side, first + tag).data(), NcclBuffer::kBytes, static_cast<int>(tag), side.region});
  return group;
}

}  // namespace

void start_processes(World& world, bool over_tcp) {
  World::server().register_fallback(Purpose::NetPlugin,
                                    [](const Hello&, const Socket& socket) { FrameSession::refuse(socket); });
  for (const int host : {0, 1}) {
    processes()[host].server = &World::server();
    processes()[host].self = peer_of(world, host, over_tcp);
    forget_records(host, world.nics);
  }
}

const nccl_net::Process& process_of(int host) { return processes()[host]; }

PluginJob::PluginJob(World& world) : world_(world) {
  world.fabric.dma = &memory;
  start_processes(world, /*over_tcp=*/false);
  for (const int host : {0, 1}) {
    for (const int side : {kSender, kReceiver})
      registries_[host][side] = std::make_shared<nccl_net::Registry>(side == kReceiver);
  }
}

// What is still on its way must not reach the buffers.
PluginJob::~PluginJob() {
  for (Connection& connection : connections) std::ranges::for_each(connection.sides, close);
  world_.mend();
  world_.pause(1e-3);
}

void PluginJob::connect(const Shape& shape) {
  const auto controls = meet(world_, shape);
  Connection& connection = connections.emplace_back(Connection{shape, (connections.size() + 1) << 32});
  connection.sides[kSender].end =
      std::make_shared<nccl_net::RdmaSender>(controls[kSender], registries_[shape.source][kSender], -1);
  connection.sides[kReceiver].end =
      std::make_shared<nccl_net::RdmaReceiver>(controls[kReceiver], registries_[1 - shape.source][kReceiver]);
  std::string text = std::to_string(shape.depth) + " receives of " + std::to_string(shape.group);
  for (const int index : {kSender, kReceiver}) {
    Side& side = connection.sides[index];
    const Nic& nic = world_.fabric.nic(host_of(shape, index), shape.rails[index]);
    const bool on_gpu = shape.on_gpu[index];
    require(side.end->open().ok(), "an end does not open");
    while (side.buffers.size() < shape.depth * shape.group)
      side.buffers.push_back(&memory.add(nic, on_gpu, shape.ll128));
    const nccl_net::Memory all{side.buffers[0]->data(), side.buffers.size() * NcclBuffer::kBytes, on_gpu,
                               on_gpu ? 0 : -1};
    side.region = side.end->register_memory(all).value();
    text.append(index == kSender ? " from " : " to ").append(nic.name).append(on_gpu ? " (GPU)" : "");
  }
  world_.note(text + (shape.ll128 ? " under LL128" : ""));
}

void PluginJob::queue(double seconds, uint32_t bytes, bool mixed) {
  world_.note("a burst of messages of " + std::string(mixed ? "up to " : "") + std::to_string(bytes));
  for (Connection& connection : connections) {
    std::vector<uint32_t>& sizes = connection.sizes;
    const size_t most = mixed ? sizes.size() + kMostMessages : SIZE_MAX;
    double left = seconds * 1e9 * kBytesPerNs;
    while ((left > 0 && sizes.size() < most) || sizes.size() % connection.shape.group != 0) {
      uint32_t size = bytes;
      if (mixed && world_.one_in(2)) size = world_.draw(world_.one_of({1, 300, 40'000, static_cast<int>(bytes)}));
      sizes.push_back(connection.shape.ll128 ? size - size % nccl_net::kLineBytes : size);
      left -= size;
    }
  }
}

void PluginJob::close(Side& side) {
  if (side.end == nullptr) return;
  side.end->deregister_memory(side.region);
  std::exchange(side.end, nullptr)->close();
  for (NcclBuffer* const buffer : side.buffers) buffer->label = 0;
}

Status PluginJob::send(Connection& connection) {
  Side& side = connection.sides[kSender];
  for (; !side.requests.empty(); side.requests.pop_front()) {
    const Result<bool> done = side.end->test(*side.requests.front(), nullptr);
    THESEUS_TRY(done.status());
    if (!*done) break;
    buffer_of(side, side.done++).label = 0;
  }
  for (; side.posted < std::min(connection.sizes.size(), side.done + side.buffers.size()); ++side.posted) {
    NcclBuffer& buffer = prepare(connection, kSender, side.posted);
    const nccl_net::Buffer given{buffer.data(), buffer.bytes, static_cast<int>(side.posted % connection.shape.group),
                                 side.region};
    const Result<nccl_net::Request*> request = side.end->post({&given, 1});
    if (!request.ok() || *request == nullptr) {
      buffer.label = 0;
      return request.status();
    }
    side.requests.push_back(*request);
  }
  return {};
}

Status PluginJob::post_receives(Connection& connection) {
  Side& side = connection.sides[kReceiver];
  while (side.posted < connection.sizes.size() && side.requests.size() < connection.shape.depth) {
    const Result<nccl_net::Request*> request = side.end->post(group_from(connection, side.posted));
    if (!request.ok() || *request == nullptr) return request.status();
    side.requests.push_back(*request);
    for (size_t tag = 0; tag < connection.shape.group; ++tag) prepare(connection, kReceiver, side.posted++);
  }
  return {};
}

Status PluginJob::receive(Connection& connection) {
  Side& side = connection.sides[kReceiver];
  const size_t group = connection.shape.group;
  for (; side.received < side.posted; side.received += group) {
    nccl_net::Request*& request = side.requests[(side.received - side.done) / group];
    int sizes[nccl_net::kMaxGrouped];
    const Result<bool> done = side.end->test(*request, sizes);
    THESEUS_TRY(done.status());
    if (!*done) break;
    for (size_t tag = 0; tag < group; ++tag) {
      NcclBuffer& buffer = buffer_of(side, side.received + tag);
      require(std::cmp_equal(sizes[group - 1 - tag], buffer.bytes), "a receive has the wrong size");
      buffer.label = 0;
    }
    request = connection.shape.ll128 ? nullptr : side.end->flush(group_from(connection, side.received)).value();
  }
  for (; side.done < side.received; side.requests.pop_front()) {
    if (side.requests.front() != nullptr && !side.end->test(*side.requests.front(), nullptr).value()) break;
    for (size_t tag = 0; tag < group; ++tag) NcclBuffers::check_received(buffer_of(side, side.done++));
  }
  return post_receives(connection);
}

bool PluginJob::poll(int host) {
  bool moved = false;
  for (Connection& connection : connections) {
    const bool sends = host == connection.shape.source;
    Side& side = connection.sides[sends ? kSender : kReceiver];
    if (side.end == nullptr || !side.failure.ok()) continue;
    const size_t before = side.posted + side.done;
    side.failure = sends ? send(connection) : receive(connection);
    moved |= side.posted + side.done != before;
    if (side.closes_when_done && side.done == connection.sizes.size()) close(side);
    if (side.failure.ok()) continue;
    world_.note(side.failure.message());
    require(may_fail, "a connection fails although there is a safe way");
    for (NcclBuffer* const buffer : side.buffers) buffer->label = 0;
  }
  return moved;
}

bool PluginJob::is_idle() const {
  return std::ranges::all_of(connections, [](const Connection& connection) {
    return std::ranges::all_of(connection.sides, [&](const Side& side) {
      return side.end == nullptr || !side.failure.ok() || side.done == connection.sizes.size();
    });
  });
}

}  // namespace theseus::simulated
