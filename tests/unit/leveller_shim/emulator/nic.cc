#include "unit/leveller_shim/emulator/nic.h"

#include <endian.h>
#include <net/if.h>
#include <netinet/in.h>
#include <sys/eventfd.h>
#include <sys/ioctl.h>

#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <sstream>
#include <utility>

namespace theseus::emulated {
namespace {

ifreq ask_interface(const std::string& name, unsigned long question) {
  static const int any_socket = socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0);
  ifreq request{};
  name.copy(request.ifr_name, sizeof request.ifr_name - 1);
  if (ioctl(any_socket, question, &request) != 0)
    give_up("VERBS_INTERFACES names '" + name + "', which is no interface with an IPv4 address");
  return request;
}

uint8_t speed_in(const std::string& folder) {
  constexpr std::pair<int, uint8_t> kSpeeds[] = {{400, 128}, {200, 64}, {100, 32}, {56, 16}, {40, 4}, {20, 2}};
  int gigabits = 0;
  std::ifstream(folder + "/ports/1/rate") >> gigabits;
  for (const auto& [least, code] : kSpeeds) {
    if (gigabits >= least) return code;
  }
  return 1;
}

Nic make_nic(const std::string& name, int host, int rail, uint32_t ipv4) {
  Nic nic{};  // NOLINT(bugprone-invalid-enum-default-initialization): its type is set below
  nic.host = host;
  nic.rail = rail;
  nic.ece_options = ece_options_of(host);
  nic.node_type = IBV_NODE_CA;
  name.copy(nic.name, sizeof nic.name - 1);
  if (const char* const sysfs = std::getenv("VERBS_SYSFS")) {
    (sysfs + ("/" + name)).copy(nic.ibdev_path, sizeof nic.ibdev_path - 1);
    nic.lane_speed = speed_in(nic.ibdev_path);
  }
  nic.gid.global = {0, htobe64(uint64_t{0xffff} << 32 | ipv4)};
  if (number_from("VERBS_INFINIBAND") != 0) {
    nic.link_layer = IBV_LINK_LAYER_INFINIBAND;
    nic.gid.global = {htobe64(uint64_t{0xfe80} << 48), nic.guid()};
  }
  return nic;
}

std::string name_of(int host, int rail) { return "rxe" + std::to_string(host) + "_" + std::to_string(rail); }

std::deque<Nic> nics_on_interfaces(const char* list) {
  if (number_from("VERBS_INFINIBAND") != 0) give_up("VERBS_INTERFACES carries only RoCE: unset VERBS_INFINIBAND");
  std::deque<Nic> nics;
  std::istringstream names(list);
  for (std::string interface; std::getline(names, interface, ',');) {
    const ifreq answer = ask_interface(interface, SIOCGIFADDR);
    sockaddr_in address{};
    std::memcpy(&address, &answer.ifr_addr, sizeof address);
    const uint32_t ipv4 = ntohl(address.sin_addr.s_addr);
    const int host = static_cast<int>(ipv4 & 0xff) - 1, rail = static_cast<int>(nics.size());
    nics.emplace_back(make_nic(name_of(host, rail), host, rail, ipv4)).interface = interface;
    nics.back().follow_interface();
  }
  return nics;
}

}  // namespace

int number_from(const char* variable) {
  const char* const text = std::getenv(variable);
  return text == nullptr ? 0 : static_cast<int>(std::strtol(text, nullptr, 10));
}

void give_up(const std::string& why) {
  std::fprintf(stderr, "emulated libibverbs: %s\n", why.c_str());
  std::abort();
}

void Nic::set_link(LinkState state) {
  if ((std::exchange(link, state) == LinkState::Down) == (state == LinkState::Down)) return;
  for (const ibv_context* context : contexts) eventfd_write(context->async_fd, 1);
}

void Nic::follow_interface() {
  if (interface.empty()) return;
  set_link((ask_interface(interface, SIOCGIFFLAGS).ifr_flags & IFF_RUNNING) != 0 ? LinkState::Up : LinkState::Down);
}

void Nic::count(const ibv_qp& pair, bool is_loopback, const ibv_send_wr* request) {
  for (; request != nullptr; request = request->next) {
    const ibv_send_wr& first = *request;
    const uint32_t bytes = bytes_of(first);
    if (first.opcode == IBV_WR_RDMA_READ) {
      ++traffic.reads;
    } else if (is_loopback) {
      side_traffic.copied += bytes;
    } else if (first.opcode == IBV_WR_RDMA_WRITE_WITH_IMM && first.imm_data == 0) {
      side_traffic.padding += bytes;
    } else {
      const ibv_send_wr* announcing = request;
      while (announcing->opcode == IBV_WR_RDMA_WRITE && announcing->next != nullptr) announcing = announcing->next;
      if (announcing->opcode != IBV_WR_RDMA_WRITE_WITH_IMM) continue;
      if (announcing == first.next) request = announcing;  // its own payload only describes the data
      if (bytes == 0) continue;
      traffic = {traffic.writes + 1,        traffic.bytes + bytes, first.sg_list->addr,
                 first.wr.rdma.remote_addr, pair.qp_num,           traffic.reads};
    }
  }
}

// Without interfaces, the addresses are 10.<rail>.0.<host + 1>, or 127.0.0.<process + 1> for the single device.
std::deque<Nic> make_nics() {
  if (const char* const interfaces = std::getenv("VERBS_INTERFACES")) return nics_on_interfaces(interfaces);
  std::deque<Nic> nics;
  for (int host = 0; host < number_from("VERBS_HOSTS"); ++host) {
    for (int rail = 0; rail < number_from("VERBS_NICS"); ++rail)
      nics.push_back(make_nic(name_of(host, rail), host, rail, 10 << 24 | rail << 16 | (1 + host)));
  }
  const int process = number_from("VERBS_PROCESS");
  if (nics.empty()) nics.push_back(make_nic("emulated0", process, 0, 127 << 24 | (1 + process)));
  return nics;
}

}  // namespace theseus::emulated
