#include "transport/peer.h"

#include <unistd.h>

#include <algorithm>
#include <map>
#include <mutex>
#include <utility>

#include "base/log.h"
#include "base/notice.h"
#include "base/wire.h"
#include "bootstrap/interfaces.h"

namespace theseus {
namespace {

void write_attachments(WireWriter& out, const std::vector<Attachment>& attachments) {
  out.number(static_cast<uint32_t>(attachments.size()));
  for (const Attachment& each : attachments) {
    out.text(each.name).text(each.address.encode()).number(each.prefix).number(each.confined).number(each.down);
    out.number(static_cast<uint8_t>(each.origin)).number(each.megabits).number(each.near);
  }
}

// False if an address or an origin is malformed.
bool read_attachments(WireReader& in, std::vector<Attachment>& attachments) {
  for (auto left = in.number<uint32_t>(); left > 0 && in.ok(); --left) {
    Attachment& each = attachments.emplace_back();
    each.name = in.text();
    const Result<Address> address = Address::decode(in.text());
    if (!address.ok()) return false;
    each.address = *address;
    each.prefix = in.number<uint8_t>();
    each.confined = in.flag();
    each.down = in.flag();
    each.origin = static_cast<Attachment::Origin>(in.number<uint8_t>());
    each.megabits = in.number<uint32_t>();
    each.near = in.flag();
    if (each.origin > Attachment::Origin::Doubtful) return false;
  }
  return true;
}

bool describes_each_rail(const Peer& peer) {
  const size_t rails = peer.rails.size();
  return peer.backups <= rails && peer.nics.size() == rails && peer.attachments.size() == rails &&
         (!peer.rdma.usable || (peer.rdma.ports.size() == rails && rails > 0 && !peer.server.empty()));
}

}  // namespace

// Machines that were cloned while running have one boot id, but not one address.
bool shares_loopback(const Peer& own, const Peer& peer) {
  return peer.loopback.valid() && own.network == peer.network && !own.server.empty() && !peer.server.empty() &&
         own.server.front().same_ip(peer.server.front());
}

std::vector<Address> server_of(const Peer& own, const Peer& peer) {
  return shares_loopback(own, peer) ? std::vector<Address>{peer.loopback} : peer.server;
}

std::string encode(const Peer& peer) {
  WireWriter out;
  out.text(peer.host);
  out.text(peer.domain);
  out.text(peer.host_name);
  out.text(peer.job);
  out.number(peer.process.high);
  out.number(peer.process.low);
  out.number(peer.pid);
  out.number(peer.pid_namespace);
  out.text(peer.unix_name);
  out.text(encode_addresses(peer.server));
  out.text(encode_addresses(peer.rails));
  out.number(static_cast<uint32_t>(peer.nics.size()));
  for (const NicId nic : peer.nics) out.number(nic);
  out.number(peer.backups);
  out.number(peer.memory_tag);
  out.number(peer.slot_bytes);
  out.number(peer.slots);
  out.number(static_cast<uint8_t>(peer.shared_memory));
  out.number(static_cast<uint8_t>(peer.cross_memory));
  out.text(peer.core_mask);
  out.number(peer.core_quota);
  out.number(peer.probe);
  out.text(peer.device);
  out.text(peer.device_uuid);
  out.number(static_cast<uint8_t>(peer.gpu.present));
  out.number(static_cast<int32_t>(peer.gpu.sm));
  out.number(static_cast<uint8_t>(peer.gpu.nvlink));
  out.number(static_cast<int32_t>(peer.gpu.max_blocks)).number(static_cast<int32_t>(peer.gpu.block_limit));
  out.number(peer.multiprocessors);
  out.number(static_cast<uint8_t>(peer.offer.made)).number(static_cast<uint8_t>(peer.offer.needed));
  out.number(static_cast<uint8_t>(peer.offer.passed));
  out.text(peer.offer.failure).number(peer.offer.nccl_version);
  out.number(static_cast<uint8_t>(peer.offer.may_share_gpu));
  out.number(static_cast<uint8_t>(peer.offer.tunes)).number(peer.offer.announced);
  out.number(static_cast<uint8_t>(peer.offer.shares_memory));
  out.number(peer.rdma.usable).number(peer.rdma.required).number(peer.rdma.expected).text(peer.rdma.why_not);
  out.number(static_cast<uint8_t>(peer.adapts));
  out.number(static_cast<uint8_t>(peer.real_nccl));
  out.number(static_cast<uint8_t>(peer.forwards));
  out.text(peer.network).text(peer.loopback.encode()).text(peer.gloo_names).number(peer.patience);
  out.text(peer.job_setting).number(peer.job_is_given).number(peer.job_has_begun);
  out.text(peer.wanted.algo).text(peer.wanted.algo_variable).text(peer.wanted.scheduling);
  out.text(peer.wanted.deterministic).number(peer.wanted.fallback).number(peer.wanted.tunes);
  write_attachments(out, peer.attachments);
  write_attachments(out, peer.rdma.ports);
  return out.take();
}

Result<Peer> decode_peer(const std::string& bytes) {
  WireReader in(bytes);
  Peer peer;
  peer.host = in.text();
  peer.domain = in.text();
  peer.host_name = in.text();
  peer.job = in.text();
  peer.process.high = in.number<uint64_t>();
  peer.process.low = in.number<uint64_t>();
  peer.pid = in.number<int32_t>();
  peer.pid_namespace = in.number<uint64_t>();
  peer.unix_name = in.text();
  Result<std::vector<Address>> server = decode_addresses(in.text());
  Result<std::vector<Address>> rails = decode_addresses(in.text());
  for (auto left = in.number<uint32_t>(); left > 0 && in.ok(); --left) peer.nics.push_back(in.number<NicId>());
  peer.backups = in.number<uint32_t>();
  peer.memory_tag = in.number<uint32_t>();
  peer.slot_bytes = in.number<uint32_t>();
  peer.slots = in.number<uint32_t>();
  peer.shared_memory = in.number<uint8_t>() != 0;
  peer.cross_memory = in.number<uint8_t>() != 0;
  peer.core_mask = in.text();
  peer.core_quota = in.number<int32_t>();
  peer.probe = in.number<uint64_t>();
  peer.device = in.text();
  peer.device_uuid = in.text();
  peer.gpu.present = in.number<uint8_t>() != 0;
  peer.gpu.sm = in.number<int32_t>();
  peer.gpu.nvlink = in.number<uint8_t>() != 0;
  peer.gpu.max_blocks = in.number<int32_t>();
  peer.gpu.block_limit = in.number<int32_t>();
  peer.multiprocessors = in.number<int32_t>();
  peer.offer.made = in.number<uint8_t>() != 0;
  peer.offer.needed = in.number<uint8_t>() != 0;
  peer.offer.passed = in.number<uint8_t>() != 0;
  peer.offer.failure = in.text();
  peer.offer.nccl_version = in.number<int32_t>();
  peer.offer.may_share_gpu = in.number<uint8_t>() != 0;
  peer.offer.tunes = in.number<uint8_t>() != 0;
  peer.offer.announced = in.number<uint8_t>();
  peer.offer.shares_memory = in.number<uint8_t>() != 0;
  peer.rdma = {in.flag(), in.flag(), in.flag(), in.text()};
  peer.adapts = in.number<uint8_t>() != 0;
  peer.real_nccl = in.number<uint8_t>() != 0;
  peer.forwards = in.number<uint8_t>() != 0;
  peer.network = in.text();
  const Result<Address> loopback = Address::decode(in.text());
  if (loopback.ok()) peer.loopback = *loopback;
  peer.gloo_names = in.text();
  peer.patience = in.number<double>();
  peer.job_setting = in.text();
  peer.job_is_given = in.flag();
  peer.job_has_begun = in.flag();
  peer.wanted = {in.text(), in.text(), in.text(), in.text(), in.number<uint32_t>(), in.flag()};
  const bool attached = read_attachments(in, peer.attachments) && read_attachments(in, peer.rdma.ports);
  if (server.ok()) peer.server = *server;
  if (rails.ok()) peer.rails = *rails;
  // The fewest slots of any rank size every FIFO, and THESEUS_SLOTS is at least 2.
  if (!in.at_end() || !attached || !loopback.ok() || !server.ok() || !rails.ok() || peer.slots < 2 ||
      !describes_each_rail(peer)) {
    return Status::internal("a rank described itself in a form this build does not know (mixed versions?)");
  }
  return peer;
}

void separate_domains(std::vector<Peer>& peers) {
  std::map<std::string, std::string> first_domain;  // by host
  bool first = true;
  for (Peer& peer : peers) {
    // IPC handles of GPU memory name their process by its pid.
    const std::string domain =
        peer.domain + (peer.device == "host" ? "" : " pids " + std::to_string(peer.pid_namespace));
    if (first_domain.try_emplace(peer.host, domain).first->second == domain) continue;
    THESEUS_INFO(kLogInit, "process %d on %s has another user or namespace than other ranks there: using TCP", peer.pid,
                 peer.host_name.c_str());
    if (std::exchange(first, false) && peer.shared_memory && peer.pid == getpid() && peer.domain == sharing_domain()) {
      static std::once_flag told;
      std::call_once(told, tell_user,
                     "some ranks on " + peer.host_name +
                         " use the network instead of shared memory, because they have "
                         "different users or namespaces");
    }
    peer.host += "#" + derive_id({}, domain).to_string().substr(0, 8);
  }
}

bool uses_verbs(const std::vector<Peer>& peers) {
  return std::ranges::all_of(peers, [](const Peer& peer) { return peer.rdma.usable; });
}

}  // namespace theseus
