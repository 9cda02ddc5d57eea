#include "unit/leveller_shim/emulator/hardware.h"

#include <dlfcn.h>
#include <netinet/in.h>
#include <sys/eventfd.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cstdlib>

namespace theseus::emulated {
namespace {

using std::chrono::milliseconds;

// Long packets and ticks save CPU time. The queue of a testbed's NIC holds the windows of seven processes.
constexpr EmulatedVerbs::Network kTestbed{.packet_bytes = 16 << 10, .window_bytes = 128 << 10, .tick_ms = 50};

// A parked kernel looks at its flags every 4 ms, so it sees the torn lines even if a read follows at once.
constexpr milliseconds kFarRead(6), kFarWrite(40);
constexpr milliseconds kStallTurn(10);

bool is_dead(const Nic& nic) { return nic.link == LinkState::Silent || nic.link == LinkState::Down; }
bool is_cut_off(const Nic* nic) { return nic != nullptr && (is_dead(*nic) || nic->link == LinkState::Cut); }

}  // namespace

Hardware::Hardware()
    : on_testbed_(std::getenv("VERBS_INTERFACES") != nullptr),
      has_switches_(number_from("VERBS_GPU_SWITCHES") != 0),
      cables_(on_testbed_ ? testbed_cables() : local_cables()) {
  if (const char* const file = std::getenv("VERBS_TRACE")) {
    trace_ = std::fopen(file, "we");
    if (trace_ == nullptr) give_up(std::string("cannot write VERBS_TRACE, ") + file);
    std::setvbuf(trace_, nullptr, _IOLBF, 0);
  }
  if (on_testbed_) network_ = kTestbed;
  checks_keys_ = on_testbed_ || number_from("VERBS_NICS") > 0;
  for (Nic& nic : nics) devices.push_back(&nic);
  std::thread([this] { run(); }).detach();
}

void Hardware::lock() {
  while (due_) std::this_thread::yield();
  mutex_.lock();
}

int Hardware::open_counter(Device& /*device*/, bool /*of_channel*/) { return eventfd(0, EFD_CLOEXEC | EFD_SEMAPHORE); }
void Hardware::count_up(int fd) { eventfd_write(fd, 1); }
void Hardware::close_counter(int fd) { close(fd); }

bool Hardware::count_down(int fd) {
  eventfd_t one = 0;
  return eventfd_read(fd, &one) == 0;
}

bool Hardware::is_down(const Device& device) const { return static_cast<const Nic&>(device).link == LinkState::Down; }

void Hardware::await_firmware(const Device& device) {
  const auto stalls = [&] {
    const std::lock_guard lock(*this);
    return stall.nic == device.name && stall.caller != std::this_thread::get_id();
  };
  while (stalls()) std::this_thread::sleep_for(kStallTurn);
}

std::shared_ptr<Pair> Hardware::new_pair(Device* device) {
  const std::optional<uint32_t> number = cables_->add(*static_cast<Nic*>(device));
  if (!number.has_value()) return nullptr;
  next_number_ = *number;
  auto made = EmulatedVerbs::new_pair(device);
  routes[&made->qp] = {};
  stall.pairs.insert(&made->qp);
  return made;
}

void Hardware::destroyed(emulated::Pair& pair) {
  stall.pairs_destroyed += static_cast<int>(stall.pairs.erase(&pair.qp));
  routes.erase(&pair.qp);
  cables_->remove(pair.qp.qp_num);
}

int Hardware::modify_qp(ibv_qp* pair, ibv_qp_attr* attributes, int mask) {
  if (const int error = Core::modify_qp(pair, attributes, mask); error != 0) return error;
  if ((mask & IBV_QP_AV) != 0) {
    const auto peer = std::ranges::find_if(nics, [&](const Nic& nic) { return nic.has_address(attributes->ah_attr); });
    routes.at(pair).peer = peer == nics.end() ? nullptr : &*peer;
    routes.at(pair).is_loopback = attributes->dest_qp_num == pair->qp_num;
    cables_->connect(pair->qp_num, attributes->ah_attr);
  }
  if (trace_ != nullptr && pair->state == IBV_QPS_RTS) trace_pair(pair);
  return 0;
}

int Hardware::post_send(ibv_qp* pair, ibv_send_wr* request, ibv_send_wr** bad) {
  Nic& nic = nic_of(pair->context);
  const Route& route = routes.at(pair);
  nic.count(*pair, route.is_loopback, request);
  for (const ibv_send_wr* each = request; each != nullptr; each = each->next) {
    if (each->num_sge > 0 && is_far(nic, each->sg_list->lkey)) nic.side_traffic.from_far_gpu += bytes_of(*each);
  }
  if (trace_ != nullptr) trace_post(*pair, request);
  const int error = Core::post_send(pair, request, bad);
  if (on_testbed_ && route.peer != nullptr) deliver_all();  // no socket would wake the thread
  return error;
}

int Hardware::gpu_of(const void* address) const {
  constexpr int kMemoryType = 2, kOrdinal = 9, kOnDevice = 2;
  void* const cuda = has_switches_ ? dlopen("libcuda.so.1", RTLD_NOW | RTLD_NOLOAD) : nullptr;
  if (cuda == nullptr) return -1;
  const auto ask = reinterpret_cast<int (*)(void*, int, const void*)>(dlsym(cuda, "cuPointerGetAttribute"));
  int type = 0, gpu = -1;
  if (ask(&type, kMemoryType, address) == 0 && type == kOnDevice) ask(&gpu, kOrdinal, address);
  dlclose(cuda);
  return gpu;
}

// An emulated GPU's memory is a file that the process has mapped at `address`.
int Hardware::check_dmabuf(int fd, uint64_t offset, size_t length, uint64_t address) {
  struct stat file{};
  if (fstat(fd, &file) != 0) return errno;
  return offset + length > static_cast<uint64_t>(file.st_size) || (address - offset) % 4096 != 0 ? EINVAL : 0;
}

const Region* Hardware::region_at(const std::string& nic, const void* address) const {
  for (const auto& [key, region] : regions_) {
    const uintptr_t offset = reinterpret_cast<uintptr_t>(address) - reinterpret_cast<uintptr_t>(region.addr);
    if (offset < region.length && nic == region.context->device->name) return &region;
  }
  return nullptr;
}

void Hardware::deregistered(const Region& region) {
  for (auto& [nic, writes] : far_writes_) writes.drop(region.rkey);
}

bool Hardware::is_far(const Nic& nic, uint32_t key) const {
  const Region* const region = region_of(key);
  return region != nullptr && region->gpu >= 0 && region->gpu != nic.rail;
}

bool Hardware::takes_write(const ibv_qp& pair, uint32_t key, char* to, const std::vector<char>& data) {
  Nic& nic = nic_of(pair.context);
  if (!is_far(nic, key)) return false;
  nic.side_traffic.to_far_gpu += data.size();
  far_writes_[&nic].add(key, to, data);
  return true;
}

void Hardware::deliver_all() {
  for (bool moved = true; moved;) {
    moved = false;
    for (ibv_qp* pair : addressed()) {
      while (move_one(pair)) moved = true;
    }
  }
  if (overflowed()) give_up("a completion queue has overflowed");
}

bool Hardware::move_one(ibv_qp* pair) {
  Nic& nic = nic_of(pair->context);
  const Route& route = routes.at(pair);
  const bool is_lost = route.is_loopback ? is_dead(nic) : is_cut_off(&nic) || is_cut_off(route.peer);
  if (is_lost || nic.link == LinkState::Deaf) return lose(pair);
  const bool is_slow = nic.link == LinkState::Slow && !route.is_loopback;
  if (nic.link == LinkState::Held || (is_slow && nic.allowance <= 0)) return false;
  const std::optional<uint32_t> read_key = next_read(pair);
  if (read_key.has_value() && is_far(nic, *read_key) && !land_before_read(nic)) return false;
  const bool moved = deliver(pair);
  if (moved && is_slow) --nic.allowance;
  return moved;
}

// False if the read must wait. On the testbed it never does, since times are measured there.
bool Hardware::land_before_read(const Nic& nic) {
  FarWrites& writes = far_writes_[&nic];
  if (on_testbed_ || writes.age() >= kFarRead) writes.land();
  return writes.empty();
}

void Hardware::trace_pair(ibv_qp* pair) {
  ibv_qp_attr own{};  // NOLINT(bugprone-invalid-enum-default-initialization): the query fills it
  query_qp(pair, &own, 0);
  ibv_ece ece{};
  query_ece(pair, &ece);
  const Route& route = routes.at(pair);
  const ibv_ah_attr& path = own.ah_attr;
  const std::pair<const char*, uint32_t> values[] = {{"loopback", route.is_loopback},
                                                     {"inline", pair_of(pair).capacity.max_inline_data},
                                                     {"ece", ece.options},
                                                     {"access", own.qp_access_flags},
                                                     {"pkey", own.pkey_index},
                                                     {"port", own.port_num},
                                                     {"mtu", own.path_mtu},
                                                     {"timeout", own.timeout},
                                                     {"retries", own.retry_cnt},
                                                     {"rnr_retries", own.rnr_retry},
                                                     {"rnr_timer", own.min_rnr_timer},
                                                     {"reads", own.max_rd_atomic},
                                                     {"peer_reads", own.max_dest_rd_atomic},
                                                     {"service_level", path.sl},
                                                     {"lid", path.dlid},
                                                     {"global", path.is_global},
                                                     {"gid_index", path.grh.sgid_index},
                                                     {"hop_limit", path.grh.hop_limit},
                                                     {"flow_label", path.grh.flow_label},
                                                     {"traffic_class", path.grh.traffic_class}};
  std::fprintf(trace_, R"({"pair": %u, "attributes": {"nic": "%s", "peer": "%s")", pair->qp_num,
               nic_of(pair->context).name, route.peer == nullptr ? "" : route.peer->name);
  for (const auto& [name, value] : values) std::fprintf(trace_, R"(, "%s": %u)", name, value);
  std::fputs("}}\n", trace_);
}

void Hardware::trace_post(const ibv_qp& pair, const ibv_send_wr* request) {
  std::fprintf(trace_, R"({"pair": %u, "requests": [)", pair.qp_num);
  for (; request != nullptr; request = request->next) {
    const Region* const source = request->num_sge > 0 ? region_of(request->sg_list->lkey) : nullptr;
    const Region from = source == nullptr ? Region() : *source;
    std::fprintf(trace_, R"({"opcode": %d, "bytes": %u, "flags": %u, "immediate": %u, "gpu": %d, "access": %d}%s)",
                 request->opcode, bytes_of(*request), request->send_flags, ntohl(request->imm_data), from.gpu,
                 from.access, request->next == nullptr ? "" : ", ");
  }
  std::fputs("]}\n", trace_);
}

void Hardware::tick_all() {
  tick();
  for (Nic& nic : nics) {
    nic.allowance = 1;
    nic.follow_interface();
  }
  for (auto& [nic, writes] : far_writes_) {
    if (writes.age() >= kFarWrite) writes.land();
  }
}

void Hardware::run() {
  const int tick_ms = on_testbed_ ? kTestbed.tick_ms : 1;
  for (auto ticked = std::chrono::steady_clock::now();;) {
    cables_->wait(tick_ms);
    due_ = true;
    const std::lock_guard lock(mutex_);
    due_ = false;
    cables_->receive(*this);
    deliver_all();
    cables_->flush();
    const auto now = std::chrono::steady_clock::now();
    if (now - ticked < milliseconds(tick_ms)) continue;
    ticked = now;
    tick_all();
  }
}

}  // namespace theseus::emulated
