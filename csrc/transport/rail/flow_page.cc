#include "transport/rail/flow_page.h"

#include <unistd.h>

#include <algorithm>
#include <cstddef>
#include <cstring>
#include <map>
#include <memory>
#include <mutex>
#include <tuple>
#include <utility>

#include "base/ids.h"
#include "base/os/per_process.h"
#include "bootstrap/interfaces.h"

namespace theseus {
namespace {

constexpr const char* kFlowPageName = "a page of flow counters";
static_assert(offsetof(FlowPage, flows) == 9920, "another layout needs another kVersion");
// The reader is another process, and cannot write.
static_assert(std::atomic<JobLevel>::is_always_lock_free && std::atomic<CoflowGain>::is_always_lock_free);

void set_text(char (&to)[FlowCounters::kNameBytes], const std::string& text) {
  const size_t bytes = std::min(text.size(), FlowCounters::kNameBytes - 1);
  std::memcpy(to, text.data(), bytes);
  std::memset(to + bytes, 0, FlowCounters::kNameBytes - bytes);
}

void fill_in(FlowCounters& row, const std::string& identity, int rail, const std::string& host, NicId peer_nic) {
  set_text(row.identity, identity);
  set_text(row.host, host.empty() ? identity : host);
  row.rail = static_cast<uint32_t>(rail);
  row.peer_nic = peer_nic;
}

// Never destroyed: ports of communicators that outlive main() still count.
struct Table {
  std::mutex mutex;  // guards the assignment of rows
  Fd fd;
  FlowPage* page = nullptr;
  std::map<std::tuple<std::string, int, NicId>, FlowCounters*> rows;
  std::vector<std::unique_ptr<FlowCounters>> beside;  // where the page is full or missing, or the flow has no identity

  Table() {
    Result<SealedPage> made = create_sealed_page("theseus-flows", sizeof(FlowPage), kFlowPageName);
    if (!made.ok()) return;
    page = static_cast<FlowPage*>(made->memory);
    page->version = FlowPage::kVersion;
    page->row_bytes = sizeof(FlowCounters);
    page->pid = static_cast<uint32_t>(getpid());
    set_text(page->identity, shorten_identity(host_identity()));
    set_text(page->host, host_name());
    page->magic = FlowPage::kMagic;
    fd = std::move(made->fd);
  }

  FlowCounters& row(const std::string& identity, int rail, const std::string& host, NicId peer_nic) {
    FlowCounters*& known = rows[{identity, rail, peer_nic}];
    if (known != nullptr) return *known;
    const uint32_t used =
        page == nullptr || identity.empty() ? FlowPage::kRows : page->rows.load(std::memory_order_relaxed);
    if (used < FlowPage::kRows) {
      known = &page->flows[used];
      fill_in(*known, identity, rail, host, peer_nic);
      page->rows.store(used + 1, std::memory_order_release);
    } else {
      known = beside.emplace_back(std::make_unique<FlowCounters>()).get();
      fill_in(*known, identity, rail, host, peer_nic);
    }
    return *known;
  }
};

Table& table() {
  return per_process([] { return new Table; });
}

std::string text_of(const char (&bytes)[FlowCounters::kNameBytes]) {
  return {bytes, std::find(bytes, bytes + FlowCounters::kNameBytes, '\0')};
}

}  // namespace

std::string shorten_identity(const std::string& identity) {
  if (identity.size() < FlowCounters::kNameBytes) return identity;
  const std::string digest = derive_id({}, identity).to_string();
  return identity.substr(0, FlowCounters::kNameBytes - 2 - std::min<size_t>(digest.size(), 32)) + "#" +
         digest.substr(0, 32);
}

FlowCounters& flow_counters(const std::string& identity, int rail, const std::string& host, NicId peer_nic) {
  const std::string key = shorten_identity(identity);
  const std::lock_guard lock(table().mutex);
  return table().row(key, rail, host, peer_nic);
}

std::vector<FlowSnapshot> snapshot_flows() {
  std::vector<FlowSnapshot> all;
  const std::lock_guard lock(table().mutex);
  for (const auto& [key, flow] : table().rows) all.push_back(snapshot_of(*flow));
  return all;
}

int flow_page_fd() { return table().fd.get(); }

void describe_rails(const std::vector<RailDescription>& rails) {
  const std::lock_guard lock(table().mutex);
  FlowPage* page = table().page;
  if (page == nullptr) return;
  const uint32_t known = std::min(static_cast<uint32_t>(rails.size()), FlowPage::kRails);
  for (uint32_t rail = 0; rail < known; ++rail) {
    FlowPage::Rail& entry = page->nics[rail];
    entry.nic = rails[rail].nic;
    entry.rate = rails[rail].rate;
    entry.backup = rails[rail].backup ? 1 : 0;
    entry.place = rails[rail].place;
    set_text(entry.name, rails[rail].name);
    set_text(entry.address, rails[rail].address);
  }
  page->rails.store(known, std::memory_order_release);
}

void describe_job_level(JobLevel level) {
  if (FlowPage* const page = table().page) page->job_level = level;
}

void describe_coflows_in_use() {
  if (FlowPage* const page = table().page) page->has_coflows = 1;
}

void describe_coflow_gain(CoflowGain gain) {
  if (FlowPage* const page = table().page) page->coflow_gain = gain;
}

Result<FlowPageReader> FlowPageReader::open(int fd) {
  Result<ReadOnlyPage<FlowPage>> page = read_sealed_page<FlowPage>(fd, kFlowPageName);
  if (!page.ok()) return page.status();
  FlowPageReader reader(std::move(*page));
  if (reader.page_->magic != FlowPage::kMagic || reader.page_->version != FlowPage::kVersion ||
      reader.page_->row_bytes != sizeof(FlowCounters)) {
    return Status::argument("the page of flow counters of descriptor " + std::to_string(fd) +
                            " is of another version of the library");
  }
  return reader;
}

FlowPageReader::Contents FlowPageReader::read() const {
  Contents contents;
  contents.pid = page_->pid;
  contents.identity = text_of(page_->identity);
  contents.host = text_of(page_->host);
  const uint32_t rails = std::min(page_->rails.load(std::memory_order_acquire), FlowPage::kRails);
  for (uint32_t rail = 0; rail < rails; ++rail) {
    const FlowPage::Rail& entry = page_->nics[rail];
    contents.rails.push_back(
        {entry.nic, text_of(entry.name), text_of(entry.address), entry.rate, entry.backup != 0, entry.place});
  }
  const uint32_t rows = std::min(page_->rows.load(std::memory_order_acquire), FlowPage::kRows);
  contents.flows.reserve(rows);
  for (uint32_t row = 0; row < rows; ++row) contents.flows.push_back(snapshot_of(page_->flows[row]));
  return contents;
}

JobLevel FlowPageReader::job_level() const {
  const JobLevel read = page_->job_level;
  return read.level >= 0 && read.level < read.levels ? read : JobLevel{};
}

std::vector<uint64_t> FlowPageReader::counters() const {
  const uint32_t rows = std::min(page_->rows.load(std::memory_order_acquire), FlowPage::kRows);
  const auto value = [](const auto& counter) -> uint64_t { return counter.load(std::memory_order_relaxed); };
  std::vector<uint64_t> values;
  values.reserve(size_t{4} * rows);
  for (uint32_t row = 0; row < rows; ++row) {
    const FlowCounters& flow = page_->flows[row];
    values.insert(values.end(), {value(flow.backlogged_bytes), value(flow.backlogged_ns), value(flow.rescued_bytes),
                                 value(flow.suspect)});
  }
  return values;
}

}  // namespace theseus
