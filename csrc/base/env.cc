#include "base/env.h"

#include <atomic>
#include <mutex>
#include <utility>

#include "base/log.h"
#include "base/notice.h"
#include "base/settings/changes.h"
#include "base/settings/table.h"

namespace theseus {
namespace {

std::mutex& table_mutex() {
  static auto* mutex = new std::mutex;
  return *mutex;
}
// Immutable once published, and never freed: accessors hold no lock.
std::atomic<const SettingsTable*> current{nullptr};
std::atomic<bool> has_made_communicator{false};
std::atomic<bool> has_rejected_addresses{false};
constexpr std::array kAddressRows{SettingsTable::k_nics, SettingsTable::k_socket_ifname, SettingsTable::k_socket_family,
                                  SettingsTable::k_comm_id};
// Null while there are none. A plain pointer, because exit handlers run after the destructors of a thread's objects.
thread_local SettingOptions* thread_options = nullptr;

// These two under table_mutex().
const SettingsTable* publish(SettingsTable read) {
  static auto* tables = new std::vector<const SettingsTable*>;  // keeps old tables reachable
  const SettingsTable* const table = tables->emplace_back(new SettingsTable(std::move(read)));
  current.store(table, std::memory_order_release);
  reload_log();
  for (const std::string& warning : table->warnings) warn_of_setting_once(warning);
  return table;
}

// The secret of `earlier` stays if the program has removed it, to hide it from its children.
const SettingsTable* read_table(const SettingsTable* earlier = nullptr) {
  SettingsTable table = SettingsTable::read();
  SettingsTable::Value& secret = table.values[SettingsTable::k_join_secret];
  if (earlier != nullptr && secret.given_as.empty()) secret = earlier->values[SettingsTable::k_join_secret];
  return publish(std::move(table));
}

const SettingsTable& table() {
  const SettingsTable* now = current.load(std::memory_order_acquire);
  if (now == nullptr) {
    std::lock_guard lock(table_mutex());
    now = current.load(std::memory_order_acquire);
    if (now == nullptr) now = read_table();
  }
  return *now;
}

}  // namespace

#define SETTING_ACCESSORS(type, identifier, member)                                                               \
  type settings::identifier() { return static_cast<type>(table().values[SettingsTable::k_##identifier].member); } \
  type CommSettings::identifier() const {                                                                         \
    return static_cast<type>(values().values[SettingsTable::k_##identifier].member);                              \
  }
#define SETTING_INT(identifier, ...) SETTING_ACCESSORS(int64_t, identifier, integer)
#define SETTING_SECONDS(identifier, ...) SETTING_ACCESSORS(double, identifier, real)
#define SETTING_BOOL(identifier, ...) SETTING_ACCESSORS(bool, identifier, integer)
#define SETTING_SIZE(identifier, ...) SETTING_INT(identifier)
#define SETTING_RATE(identifier, ...) SETTING_SECONDS(identifier)
#define SETTING_STRING(identifier, ...) SETTING_ACCESSORS(std::string, identifier, text)
#include "base/env.def"
#undef SETTING_ACCESSORS

CommSettings CommSettings::take(const CommSettings* parent) {
  if (!has_made_communicator) {
    const std::lock_guard lock(table_mutex());
    if (!has_made_communicator) read_table(current.load(std::memory_order_acquire));
  } else if (has_rejected_addresses.exchange(false)) {
    const std::lock_guard lock(table_mutex());
    publish(current.load(std::memory_order_acquire)->with_present(kAddressRows));
  }
  SettingsTable renewed = table().renewed(setting_options(), parent == nullptr ? nullptr : &parent->values());
  if (parent == nullptr) renewed.check_names();
  if (renewed.status.ok()) has_made_communicator = true;  // otherwise none is made, and all can be corrected
  CommSettings own;
  own.table_ = std::make_shared<SettingsTable>(std::move(renewed));
  for (const std::string& warning : own.table_->warnings) warn_of_setting_once(warning);
  return own;
}

const SettingsTable& CommSettings::values() const { return table_ == nullptr ? table() : *table_; }

Status CommSettings::status() const { return values().status; }

std::string CommSettings::given_as(const std::string& name) const { return values().given_as(name); }

SettingOptions setting_options() { return thread_options == nullptr ? SettingOptions() : *thread_options; }

Status set_setting_options(SettingOptions options) {
  THESEUS_TRY(SettingsTable::check(options));
  delete std::exchange(thread_options, options.empty() ? nullptr : new SettingOptions(std::move(options)));
  return {};
}

std::vector<SettingDescription> describe_settings() { return table().renewed(setting_options(), nullptr).describe(); }

bool is_set(const std::string& name) { return !table().given_as(name).empty(); }

std::vector<std::string> changed_settings() { return table().changed(); }

void reject_address_settings() { has_rejected_addresses = true; }

std::vector<std::string> settings_warnings() { return table().warnings; }

void reload_settings() {
  std::lock_guard lock(table_mutex());
  read_table();
}

}  // namespace theseus
