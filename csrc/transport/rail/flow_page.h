// The page that a process's flow counters lie in, as the host's agent reads it: a memfd of a fixed layout.
//
// The writer never shrinks it (it is sealed), and publishes a row by raising `rows` after it has been filled in.
#pragma once

#include <atomic>
#include <cstdint>
#include <string>
#include <utility>
#include <vector>

#include "base/os/sealed_page.h"
#include "base/result.h"
#include "transport/rail/flow_counters.h"

namespace theseus {

// The job's level from LEVELLER, 0 (lowest) to levels - 1. A job with one level is not ranked.
struct JobLevel {
  int32_t level = 0;
  int32_t levels = 1;
};

// The job's speed with Hermod over that without, and its confidence interval, in thousandths. No rounds: not measured.
struct CoflowGain {
  uint16_t ratio = 0;
  uint16_t low = 0;
  uint16_t high = 0;
  uint16_t rounds = 0;
};

struct FlowPage {
  static constexpr uint64_t kMagic = 0x31574f4c46454854;  // "THEFLOW1"
  static constexpr uint32_t kVersion = 3;
  static constexpr uint32_t kRows = 16384;
  static constexpr uint32_t kRails = 64;

  uint64_t magic;
  uint32_t version;
  uint32_t row_bytes;
  uint32_t pid;
  std::atomic<uint32_t> rows;               // in use
  std::atomic<uint32_t> rails;              // of this process; 0: no data has crossed a network yet
  std::atomic<uint32_t> has_coflows;        // 1: a request of this process has had a tag
  char identity[FlowCounters::kNameBytes];  // host_identity(), in the form that its peers' rows have
  char host[FlowCounters::kNameBytes];
  struct Rail {
    NicId nic;
    uint64_t rate;  // bytes per second, as set; 0: not known
    uint32_t backup;
    uint32_t place;
    char name[FlowCounters::kNameBytes];
    char address[FlowCounters::kNameBytes];
  } nics[kRails];
  // Zero until the process describes them.
  std::atomic<JobLevel> job_level;
  std::atomic<CoflowGain> coflow_gain;
  FlowCounters flows[kRows];
};

// The page of this process, made at first use. -1 if it cannot be made; the counters then lie in private memory.
int flow_page_fd();

struct RailDescription {
  NicId nic = 0;
  std::string name;
  std::string address;
  uint64_t rate = 0;    // bytes per second; 0: not known
  bool backup = false;  // it carries no traffic of this process while all is well
  uint32_t place = 0;   // the others, in the order in which plans number them
};
// Says what rails this process has.
void describe_rails(const std::vector<RailDescription>& rails);
void describe_job_level(JobLevel level);
void describe_coflows_in_use();
void describe_coflow_gain(CoflowGain gain);
// At most FlowCounters::kNameBytes - 1 bytes; different identities stay different.
std::string shorten_identity(const std::string& identity);

// Another process's page, which is not trusted: sizes, version and strings are checked, and nothing is written.
class FlowPageReader {
 public:
  struct Contents {
    uint32_t pid = 0;
    std::string identity;
    std::string host;
    std::vector<RailDescription> rails;
    std::vector<FlowSnapshot> flows;
  };

  // `fd` may be closed afterwards. InvalidArgument: no such page, or of another version.
  static Result<FlowPageReader> open(int fd);

  Contents read() const;
  // What the agent needs in every window, without the strings. For each row: backlogged_bytes, backlogged_ns,
  // rescued_bytes and suspect.
  std::vector<uint64_t> counters() const;
  JobLevel job_level() const;
  bool has_coflows() const { return page_->has_coflows != 0; }
  CoflowGain coflow_gain() const { return page_->coflow_gain; }

 private:
  explicit FlowPageReader(ReadOnlyPage<FlowPage> page) : page_(std::move(page)) {}
  ReadOnlyPage<FlowPage> page_;
};

}  // namespace theseus
