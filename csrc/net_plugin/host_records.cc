#include "net_plugin/host_records.h"

#include <unistd.h>

#include <algorithm>
#include <list>
#include <mutex>

#include "base/env.h"
#include "base/notice.h"
#include "bootstrap/interfaces.h"
#include "transport/rail/host_page.h"

namespace theseus::nccl_net {
namespace {

// A hash table that processes add to without a lock, since one may die at any moment.
template <class Record, size_t kEntries>
struct RecordTable {
  struct alignas(64) Entry {
    std::atomic<uint64_t> key{0};  // 0: free
    Record record;
  };

  // If the table is full, the record is the caller's own.
  Record* find_or_add(uint64_t key) {
    key = std::max<uint64_t>(key, 1);
    for (size_t step = 0; step < kEntries; ++step) {
      Entry& entry = entries[(key + step) % kEntries];
      uint64_t found = 0;
      if (entry.key.compare_exchange_strong(found, key) || found == key) return &entry.record;
    }
    static auto& mutex = *new std::mutex;
    static auto& unshared = *new std::list<Record>;
    const std::lock_guard lock(mutex);
    return &unshared.emplace_back();
  }

  Entry entries[kEntries];
};

struct RecordPage {
  static constexpr uint64_t kMagic = 0x3154454e53454854;  // "THESNET1"
  uint64_t magic = kMagic;
  RecordTable<NicRecord, 256> nics;
  RecordTable<PathRecord, 1 << 15> paths;
};

// Jobs of different priorities get different rates, so each has its own page. The ranks of a job without a name have
// their launcher in common.
Result<std::unique_ptr<HostPage>> open_record_page() {
  constexpr HostPage::Kind kKind{"theseus-paths", "the rates of the net plugin's paths", sizeof(RecordPage),
                                 RecordPage::kMagic};
  const std::string job = settings::job_id().empty() ? "parent " + std::to_string(getppid()) : settings::job_id();
  auto page = HostPage::open(kKind, host_identity() + "/" + job, [](void*) {}, [](const void*, void*) {});
  if (!page.ok()) warn_user(page.status().message() + "; this process finds slow NICs by itself");
  return page;
}

RecordPage& record_page() {
  static const auto& shared = *new Result<std::unique_ptr<HostPage>>(open_record_page());
  if (shared.ok()) return *static_cast<RecordPage*>((*shared)->memory());
  static auto& own = *new RecordPage;
  return own;
}

}  // namespace

PathRecords records_of(NicId own, NicId peer) {
  RecordPage& page = record_page();
  return {page.nics.find_or_add(own), page.paths.find_or_add(own * 0x9e3779b97f4a7c15 + peer)};
}

std::vector<NicRecord*> nic_records() {
  std::vector<NicRecord*> records;
  for (auto& entry : record_page().nics.entries) {
    if (entry.key != 0) records.push_back(&entry.record);
  }
  return records;
}

}  // namespace theseus::nccl_net
