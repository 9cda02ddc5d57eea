#include "unit/rdma_paths/short_connections.h"

#include <numeric>

#include "net_plugin/rdma/receiver.h"
#include "net_plugin/rdma/sender.h"
#include "net_plugin/tcp/receiver.h"
#include "net_plugin/tcp/sender.h"
#include "unit/rdma_paths/plugin_job.h"

namespace theseus::simulated {
namespace {

using nccl_net::kReceiver;
using nccl_net::kSender;

size_t offset_of(const ShortConnections::Connection& connection, size_t message) {
  return std::accumulate(connection.sizes.begin(), connection.sizes.begin() + static_cast<ptrdiff_t>(message),
                         size_t{0});
}

std::shared_ptr<nccl_net::End> end_for(const std::shared_ptr<nccl_net::Control>& control,
                                       const std::shared_ptr<nccl_net::Registry>& registry) {
  const bool sends = control->rank() == kSender;
  if (!uses_verbs(control->both())) {
    if (sends) return std::make_shared<nccl_net::TcpSender>(control, -1);
    return std::make_shared<nccl_net::TcpReceiver>(control);
  }
  if (sends) return std::make_shared<nccl_net::RdmaSender>(control, registry, -1);
  return std::make_shared<nccl_net::RdmaReceiver>(control, registry);
}

}  // namespace

ShortConnections::ShortConnections(World& world, bool over_tcp) : world_(world) {
  start_processes(world, over_tcp);
  for (const int side : {kSender, kReceiver})
    registries_[side] = std::make_shared<nccl_net::Registry>(side == kReceiver);
}

// What is still on its way must not reach the buffers.
ShortConnections::~ShortConnections() {
  on_event = [](Event) {};
  world_.mend();
  for (const int host : {0, 1}) close_all(host);
  world_.pause(1e-3);
}

ShortConnections::Connection& ShortConnections::add(int source, int rail, std::vector<size_t> sizes) {
  Connection& connection = connections.emplace_back(Connection{source, rail, 1, std::move(sizes)});
  connection.listener =
      std::make_unique<nccl_net::Listener>(process_of(1 - source), std::vector{rail}, connection.handle.data());
  for (Side& side : connection.sides) side.memory.resize(offset_of(connection, connection.sizes.size()));
  uint32_t state = world_.draw(1 << 30);
  for (char& byte : connection.sides[kSender].memory)
    byte = static_cast<char>((state = state * 1664525 + 1013904223) >> 24);
  return connection;
}

Status ShortConnections::open(Connection& connection, int side) {
  Side& own = connection.sides[side];
  if (std::exchange(own.begins_at, 0) != 0) on_event(Event::Connects);
  const auto control = side == kReceiver ? connection.listener->accept()
                                         : nccl_net::connect_to(process_of(connection.source), {connection.rail},
                                                                connection.handle.data());
  if (!control.ok() || *control == nullptr) return control.status();
  if (side == kReceiver) connection.listener = nullptr;
  own.end = end_for(*control, registries_[side]);
  THESEUS_TRY(own.end->open());
  const Result<void*> region = own.end->register_memory({own.memory.data(), kRegisteredBytes});
  if (region.ok()) own.region = *region;
  on_event(Event::Opens);
  return region.status();
}

Status ShortConnections::move(Connection& connection, int side) {
  Side& own = connection.sides[side];
  for (; own.posted < connection.sizes.size(); ++own.posted) {
    const nccl_net::Buffer buffer{own.memory.data() + offset_of(connection, own.posted), connection.sizes[own.posted],
                                  static_cast<int>(own.posted + 1) % connection.tags, own.region};
    const Result<nccl_net::Request*> request = own.end->post({&buffer, 1});
    THESEUS_TRY(request.status());
    if (*request == nullptr) break;
    own.requests.push_back(*request);
    if (side == kSender) on_event(Event::Sends);
  }
  for (; !own.requests.empty(); own.requests.pop_front(), ++own.done) {
    int bytes = -1;
    const Result<bool> done = own.end->test(*own.requests.front(), &bytes);
    if (!done.ok() || !*done) return done.status();
    const size_t offset = offset_of(connection, own.done), size = connection.sizes[own.done];
    require(std::cmp_equal(bytes, size), "a message has the wrong size");
    require(own.memory.compare(offset, size, connection.sides[kSender].memory, offset, size) == 0,
            "a message is wrong");
    if (side == kSender) on_event(Event::HasSent);
  }
  return {};
}

void ShortConnections::close(Connection& connection, int side) {
  Side& own = connection.sides[side];
  own.is_over = true;
  if (side == kReceiver) connection.listener = nullptr;
  if (own.end == nullptr) return;
  on_event(Event::Closes);
  own.end->deregister_memory(own.region);
  std::exchange(own.end, nullptr)->close();
}

// NCCL's bootstrap tells a rank whose peer has given up connecting.
void ShortConnections::close_all(int host) {
  for (Connection& connection : connections) {
    const int side = connection.source ^ host;
    const bool is_open = connection.sides[0].end != nullptr && connection.sides[1].end != nullptr;
    if (!connection.sides[side].is_over && !is_open) close(connection, 1 - side);
    close(connection, side);
  }
}

bool ShortConnections::poll(int host) {
  bool moved = false;
  for (Connection& connection : connections) {
    const int side = connection.source ^ host;
    Side& own = connection.sides[side];
    const uint64_t now = world_.kernel.now();
    if (own.is_over || now < (own.end == nullptr ? own.begins_at : own.posts_at)) continue;
    const size_t before = own.posted + own.done;
    own.failure = own.end == nullptr ? open(connection, side) : move(connection, side);
    moved |= own.posted + own.done != before;
    own.is_over = connection.has_done(side);
    if (!own.failure.ok()) world_.note(own.failure.message());
    if (!own.failure.ok() && connection.sides[1 - side].end == nullptr) close(connection, 1 - side);
    if (!own.failure.ok() || (own.is_over && connection.closes)) close(connection, side);
  }
  return moved;
}

bool ShortConnections::is_idle() const {
  return std::ranges::all_of(connections,
                             [](const Connection& each) { return std::ranges::all_of(each.sides, &Side::is_over); });
}

}  // namespace theseus::simulated
