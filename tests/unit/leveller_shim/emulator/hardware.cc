#include "unit/leveller_shim/emulator/hardware.h"

#include <dlfcn.h>
#include <netinet/in.h>
#include <sys/eventfd.h>

#include <algorithm>
#include <cstdlib>
#include <thread>

#include "unit/leveller_shim/emulator/emu_pair.h"

namespace theseus::emulated {
namespace {

using std::chrono::milliseconds;

// Long packets and ticks save CPU time. The queue of a testbed's NIC holds the windows of seven processes.
constexpr EmulatedVerbs::Network kTestbed{.packet_bytes = 16 << 10, .window_bytes = 128 << 10, .tick_ms = 50};

// A parked kernel looks at its flags every 4 ms, so it sees the torn lines even if a read follows at once.
constexpr milliseconds kFarRead(6), kFarWrite(40);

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
  if (on_testbed_) verbs.use_network(kTestbed);
  if (on_testbed_ || number_from("VERBS_NICS") > 0) verbs.check_keys(std::bind_front(&Hardware::is_valid, this));
  verbs.send_away(std::bind_front(&Cables::send, cables_.get()));
  verbs.divert_writes([this](const ibv_qp& pair, uint32_t key, char* to, const std::vector<char>& data) {
    Nic& nic = nic_of(pair.context);
    if (!is_far(nic, key)) return false;
    nic.side_traffic.to_far_gpu += data.size();
    far_writes_[&nic].add(key, to, data);
    return true;
  });
  std::thread([this] { run(); }).detach();
}

ibv_qp* Hardware::create_qp(ibv_pd* domain, const ibv_qp_init_attr& wanted) {
  const Nic& nic = nic_of(domain->context);
  const std::optional<uint32_t> number = cables_->add(nic);
  if (!number.has_value()) return nullptr;
  verbs.set_next_number(*number);
  ibv_qp* const made = verbs.create_qp(wanted.send_cq, wanted.recv_cq, wanted.cap.max_send_wr, wanted.cap.max_recv_wr,
                                       wanted.sq_sig_all != 0, wanted.srq);
  verbs.limit_inline(made, wanted.cap.max_inline_data);
  made->context = domain->context;
  made->pd = domain;
  pairs[made] = {nic.ece(), wanted.cap.max_inline_data};
  return made;
}

void Hardware::destroy_qp(ibv_qp* pair) {
  pairs.erase(pair);
  cables_->remove(pair->qp_num);
  verbs.destroy_qp(pair);
}

int Hardware::modify_qp(ibv_qp* pair, ibv_qp_attr* attributes, int mask) {
  if (const int error = verbs.modify_qp(pair, attributes, mask); error != 0) return error;
  if ((mask & IBV_QP_AV) != 0) {
    const auto peer = std::ranges::find_if(nics, [&](const Nic& nic) { return nic.has_address(attributes->ah_attr); });
    pairs.at(pair).peer = peer == nics.end() ? nullptr : &*peer;
    pairs.at(pair).is_loopback = attributes->dest_qp_num == pair->qp_num;
    cables_->connect(pair->qp_num, attributes->ah_attr);
  }
  if (trace_ != nullptr && pair->state == IBV_QPS_RTS) trace_pair(pair);
  return 0;
}

int Hardware::post_send(ibv_qp* pair, ibv_send_wr* request, ibv_send_wr** bad) {
  Nic& nic = nic_of(pair->context);
  const PairState& state = pairs.at(pair);
  nic.count(*pair, state.is_loopback, request);
  for (const ibv_send_wr* each = request; each != nullptr; each = each->next) {
    if (each->num_sge > 0 && is_far(nic, each->sg_list->lkey)) nic.side_traffic.from_far_gpu += bytes_of(*each);
  }
  if (trace_ != nullptr) trace_post(*pair, request);
  const int error = verbs.post_send(pair, request, bad);
  if (on_testbed_ && state.peer != nullptr) deliver_all();  // no socket would wake the thread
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

void Hardware::deregister(const ibv_mr& region) {
  for (auto& [nic, writes] : far_writes_) writes.drop(region.lkey);
  regions.erase(region.lkey);
}

bool Hardware::is_valid(const ibv_qp& pair, const ibv_sge& memory, int access) const {
  const auto found = regions.find(memory.lkey);
  if (found == regions.end()) return false;
  const ibv_mr& region = *found->second.handle;
  const uint64_t offset = memory.addr - reinterpret_cast<uintptr_t>(region.addr);
  return region.pd == pair.pd && (found->second.access & access) == access && offset < region.length &&
         memory.length <= region.length - offset;
}

bool Hardware::is_far(const Nic& nic, uint32_t key) const {
  const auto found = regions.find(key);
  return found != regions.end() && found->second.gpu >= 0 && found->second.gpu != nic.rail;
}

void Hardware::deliver_all() {
  for (bool moved = true; moved;) {
    moved = false;
    for (ibv_qp* pair : verbs.addressed()) {
      while (move_one(pair)) moved = true;
    }
  }
  if (verbs.overflowed()) give_up("a completion queue has overflowed");
  std::erase_if(armed, [this](const auto& entry) {
    const auto [queue, completed] = entry;
    if (verbs.completed(queue) == completed) return false;
    static_cast<Channel*>(queue->channel)->events.push_back(queue);
    eventfd_write(queue->channel->fd, 1);
    return true;
  });
}

bool Hardware::move_one(ibv_qp* pair) {
  Nic& nic = nic_of(pair->context);
  const PairState& state = pairs.at(pair);
  const bool is_lost = state.is_loopback ? is_dead(nic) : is_cut_off(&nic) || is_cut_off(state.peer);
  if (is_lost || nic.link == LinkState::Deaf) return verbs.lose(pair);
  const bool is_slow = nic.link == LinkState::Slow && !state.is_loopback;
  if (nic.link == LinkState::Held || (is_slow && nic.allowance <= 0)) return false;
  const std::optional<uint32_t> read_key = verbs.next_read(pair);
  if (read_key.has_value() && is_far(nic, *read_key) && !land_before_read(nic)) return false;
  const bool moved = verbs.deliver(pair);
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
  verbs.query_qp(pair, &own, 0);
  const PairState& state = pairs.at(pair);
  const ibv_ah_attr& path = own.ah_attr;
  const std::pair<const char*, uint32_t> values[] = {{"loopback", state.is_loopback},
                                                     {"inline", state.inline_bytes},
                                                     {"ece", state.ece.options},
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
               nic_of(pair->context).name, state.peer == nullptr ? "" : state.peer->name);
  for (const auto& [name, value] : values) std::fprintf(trace_, R"(, "%s": %u)", name, value);
  std::fputs("}}\n", trace_);
}

void Hardware::trace_post(const ibv_qp& pair, const ibv_send_wr* request) {
  std::fprintf(trace_, R"({"pair": %u, "requests": [)", pair.qp_num);
  for (; request != nullptr; request = request->next) {
    const auto source = request->num_sge > 0 ? regions.find(request->sg_list->lkey) : regions.end();
    const Region from = source == regions.end() ? Region() : source->second;
    std::fprintf(trace_, R"({"opcode": %d, "bytes": %u, "flags": %u, "immediate": %u, "gpu": %d, "access": %d}%s)",
                 request->opcode, bytes_of(*request), request->send_flags, ntohl(request->imm_data), from.gpu,
                 from.access, request->next == nullptr ? "" : ", ");
  }
  std::fputs("]}\n", trace_);
}

void Hardware::tick() {
  verbs.tick();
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
    due = true;
    const std::lock_guard lock(mutex);
    due = false;
    cables_->receive(verbs);
    deliver_all();
    cables_->flush();
    const auto now = std::chrono::steady_clock::now();
    if (now - ticked < milliseconds(tick_ms)) continue;
    ticked = now;
    tick();
  }
}

}  // namespace theseus::emulated
