// The plan file. All numbers little-endian.
//
//   head     magic "THSPLAN\0" · u32 version · u32 head bytes, from the magic to the end of the table · u64 hash of the
//            head after this field · u8 collective · u8 rendezvous_safe · u8 loop · i32 ranks, root, chunks_per_block ·
//            u32 length + name · u32 sections · table of {i32 rank, u64 offset, u64 bytes, u64 hash of the section}
//   section  i32 scratch_chunks · u32 connections {i32 peer, u8 outgoing, i16 rail, i16 channel} · u32 TBs, each
//            u32 instructions, each as write_instruction() has it
#include <cstdint>
#include <cstring>
#include <type_traits>

#include "base/hash.h"
#include "base/wire.h"
#include "schedule/check.h"
#include "schedule/plan.h"

namespace theseus {
namespace {

constexpr char kMagic[8] = {'T', 'H', 'S', 'P', 'L', 'A', 'N', '\0'};
constexpr uint32_t kVersion = 2;
constexpr size_t kPrefixBytes = 24;  // magic, version, head bytes, hash
constexpr size_t kTableRowBytes = 28;
constexpr size_t kConnectionBytes = 9;
constexpr size_t kInstructionBytes = 26;  // without fold and dependencies
constexpr size_t kDependencyBytes = 8;

struct Row {
  int32_t rank = 0;
  uint64_t offset = 0, bytes = 0, hash = 0;
};

void write_place(WireWriter& out, Place place) {
  out.number(static_cast<uint8_t>(place.buffer));
  out.number(place.index);
}

void write_instruction(WireWriter& out, const Instruction& i) {
  out.number(static_cast<uint8_t>(i.opcode));
  out.number(static_cast<uint8_t>(i.recv_is_left));
  out.number(i.recv);
  out.number(i.send);
  write_place(out, i.src);
  write_place(out, i.dst);
  out.number(i.sub_pipeline);
  out.number(static_cast<uint16_t>(i.fold.size()));
  out.number(static_cast<uint32_t>(i.dependencies.size()));
  for (const int16_t operand : i.fold) out.number(operand);
  for (const Dependency& d : i.dependencies) {
    out.number(d.tb);
    out.number(d.distance);
    out.number(d.step);
  }
}

std::string write_section(const RankPlan& part) {
  WireWriter out;
  out.number(static_cast<int32_t>(part.scratch_chunks));
  out.number(static_cast<uint32_t>(part.connections.size()));
  for (const Connection& c : part.connections) {
    out.number(c.peer);
    out.number(static_cast<uint8_t>(c.outgoing));
    out.number(c.rail);
    out.number(c.channel);
  }
  out.number(static_cast<uint32_t>(part.thread_blocks.size()));
  for (const ThreadBlock& tb : part.thread_blocks) {
    out.number(static_cast<uint32_t>(tb.instructions.size()));
    for (const Instruction& i : tb.instructions) write_instruction(out, i);
  }
  return out.take();
}

void read_instruction(WireReader& in, Instruction& i) {
  i.opcode = static_cast<Opcode>(in.number<uint8_t>());
  i.recv_is_left = in.flag();
  i.recv = in.number<int16_t>();
  i.send = in.number<int16_t>();
  for (Place* place : {&i.src, &i.dst}) {
    place->buffer = static_cast<Buffer>(in.number<uint8_t>());
    place->index = in.number<int32_t>();
  }
  i.sub_pipeline = in.number<int32_t>();
  const size_t operands = in.limited(in.number<uint16_t>(), sizeof(int16_t));
  const size_t dependencies = in.limited(in.number<uint32_t>(), kDependencyBytes);
  i.fold.resize(operands);
  for (int16_t& operand : i.fold) operand = in.number<int16_t>();
  if (dependencies > in.left() / kDependencyBytes) return in.fail();
  i.dependencies.resize(dependencies);
  for (Dependency& d : i.dependencies) {
    d.tb = in.number<int16_t>();
    d.distance = in.number<int16_t>();
    d.step = in.number<int32_t>();
  }
}

bool read_section(WireReader& in, RankPlan& part) {
  part.scratch_chunks = in.number<int32_t>();
  part.connections.resize(in.limited(in.number<uint32_t>(), kConnectionBytes));
  for (Connection& c : part.connections) {
    c.peer = in.number<int32_t>();
    c.outgoing = in.flag();
    c.rail = in.number<int16_t>();
    c.channel = in.number<int16_t>();
  }
  part.thread_blocks.resize(in.limited(in.number<uint32_t>(), sizeof(uint32_t)));
  for (ThreadBlock& tb : part.thread_blocks) {
    tb.instructions.resize(in.limited(in.number<uint32_t>(), kInstructionBytes));
    for (Instruction& i : tb.instructions) {
      read_instruction(in, i);
      if (!in.ok()) return false;
    }
  }
  return in.ok() && in.left() == 0;
}

Status broken(const std::string& why) {
  return Status::argument("plan file: " + why + "; write it again with this version of Theseus");
}

// The head into `plan`, the table into `rows`.
Status read_head(const std::string& bytes, Plan& plan, std::vector<Row>& rows) {
  if (bytes.size() < kPrefixBytes || std::memcmp(bytes.data(), kMagic, sizeof kMagic) != 0) {
    return broken("it does not begin as a plan file does");
  }
  WireReader prefix({bytes.data() + sizeof kMagic, kPrefixBytes - sizeof kMagic});
  const uint32_t version = prefix.number<uint32_t>();
  const uint32_t head_bytes = prefix.number<uint32_t>();
  const uint64_t hash = prefix.number<uint64_t>();
  if (version != kVersion)
    return broken("version " + std::to_string(version) + ", known is " + std::to_string(kVersion));
  if (head_bytes < kPrefixBytes || head_bytes > bytes.size()) return broken("its head is cut off");
  const char* body = bytes.data() + kPrefixBytes;
  const size_t body_bytes = head_bytes - kPrefixBytes;
  if (hash_bytes(body, body_bytes) != hash) return broken("the checksum of its head is wrong");
  WireReader in({body, body_bytes});
  plan.collective = static_cast<Collective>(in.number<uint8_t>());
  plan.rendezvous_safe = in.flag();
  plan.loop = static_cast<LoopOrder>(in.number<uint8_t>());
  plan.ranks = in.number<int32_t>();
  plan.root = in.number<int32_t>();
  plan.chunks_per_block = in.number<int32_t>();
  plan.name = in.raw(in.limited(in.number<uint32_t>(), 1));
  rows.resize(in.limited(in.number<uint32_t>(), kTableRowBytes));
  uint64_t expected = head_bytes;
  for (size_t i = 0; i < rows.size(); ++i) {
    Row& row = rows[i];
    row.rank = in.number<int32_t>();
    row.offset = in.number<uint64_t>();
    row.bytes = in.number<uint64_t>();
    row.hash = in.number<uint64_t>();
    const bool in_order = i == 0 || rows[i - 1].rank < row.rank;
    if (!in_order || row.offset != expected || row.bytes > bytes.size() - expected) {
      return broken("its table of ranks is inconsistent");
    }
    expected += row.bytes;
  }
  if (!in.ok() || in.left() != 0) return broken("its head has the wrong length");
  if (expected != bytes.size()) return broken("it has bytes that belong to no rank");
  return check_head(plan);
}

Status read_part(const std::string& bytes, const Row& row, Plan& plan) {
  const char* begin = bytes.data() + row.offset;
  const auto size = static_cast<size_t>(row.bytes);
  const std::string who = "the section of rank " + std::to_string(row.rank);
  if (hash_bytes(begin, size) != row.hash) return broken("the checksum of " + who + " is wrong");
  WireReader in({begin, size});
  RankPlan part;
  part.rank = row.rank;
  if (!read_section(in, part)) return broken(who + " has the wrong length");
  THESEUS_TRY(check_part(plan, part));
  plan.rank_plans.push_back(std::move(part));
  return {};
}

}  // namespace

std::string serialize(const Plan& plan) {
  WireWriter body;
  body.number(static_cast<uint8_t>(plan.collective));
  body.number(static_cast<uint8_t>(plan.rendezvous_safe));
  body.number(static_cast<uint8_t>(plan.loop));
  body.number(static_cast<int32_t>(plan.ranks));
  body.number(static_cast<int32_t>(plan.root));
  body.number(static_cast<int32_t>(plan.chunks_per_block));
  body.number(static_cast<uint32_t>(plan.name.size()));
  body.raw(plan.name);
  body.number(static_cast<uint32_t>(plan.rank_plans.size()));
  const size_t head_bytes = kPrefixBytes + body.size() + plan.rank_plans.size() * kTableRowBytes;
  uint64_t offset = head_bytes;
  std::string sections;
  for (const RankPlan& part : plan.rank_plans) {
    const std::string section = write_section(part);
    body.number(static_cast<int32_t>(part.rank));
    body.number(offset);
    body.number(static_cast<uint64_t>(section.size()));
    body.number(hash_bytes(section.data(), section.size()));
    offset += section.size();
    sections += section;
  }
  const std::string head = body.take();
  WireWriter file;
  file.raw(std::string(kMagic, sizeof kMagic));
  file.number(kVersion);
  file.number(static_cast<uint32_t>(head_bytes));
  file.number(hash_bytes(head.data(), head.size()));
  file.raw(head);
  file.raw(sections);
  return file.take();
}

Result<Plan> parse_plan(const std::string& bytes) {
  Plan plan;
  std::vector<Row> rows;
  THESEUS_TRY(read_head(bytes, plan, rows));
  for (const Row& row : rows) THESEUS_TRY(read_part(bytes, row, plan));
  return plan;
}

Result<Plan> parse_plan_of_rank(const std::string& bytes, int rank) {
  Plan plan;
  std::vector<Row> rows;
  THESEUS_TRY(read_head(bytes, plan, rows));
  for (const Row& row : rows) {
    if (row.rank != rank) continue;
    THESEUS_TRY(read_part(bytes, row, plan));
    return plan;
  }
  return Status::argument("plan '" + plan.name + "' has no part for rank " + std::to_string(rank));
}

uint64_t digest(const Plan& plan) {
  const std::string bytes = serialize(plan);
  return hash_bytes(bytes.data(), bytes.size());
}

}  // namespace theseus
