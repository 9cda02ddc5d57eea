#include "bootstrap/interfaces.h"

#include <netinet/in.h>

#include <algorithm>
#include <array>
#include <charconv>
#include <cstdlib>
#include <mutex>
#include <sstream>
#include <string_view>

#include "base/env.h"
#include "base/os/per_process.h"
#include "base/settings/changes.h"
#include "bootstrap/routing.h"

namespace theseus {
namespace {

std::string trim(const std::string& text) {
  const size_t first = text.find_first_not_of(" \t");
  if (first == std::string::npos) return "";
  return text.substr(first, text.find_last_not_of(" \t") - first + 1);
}

std::vector<std::string> split_list(const std::string& text, char separator = ',') {
  std::vector<std::string> entries;
  size_t start = 0;
  while (start <= text.size()) {
    const size_t end = std::min(text.find(separator, start), text.size());
    if (std::string entry = trim(text.substr(start, end - start)); !entry.empty()) entries.push_back(entry);
    start = end + 1;
  }
  return entries;
}

// "10.0.0.1" or "10.0.0.0/8": the network and its prefix length (whole length for an address).
std::optional<InterfaceAddress> parse_subnet(const std::string& text) {
  const size_t slash = text.find('/');
  const auto address = Address::parse(text.substr(0, slash));
  if (!address.ok() || address->port() != 0) return std::nullopt;
  const int bits = address->family() == AF_INET ? 32 : 128;
  if (slash == std::string::npos) return InterfaceAddress{address.value(), bits};
  int length = -1;
  const char* end = text.data() + text.size();
  const auto parsed = std::from_chars(text.data() + slash + 1, end, length);
  if (parsed.ec != std::errc() || parsed.ptr != end || length < 0 || length > bits) return std::nullopt;
  return InterfaceAddress{address.value(), length};
}

// The interface's addresses that the family rule allows: best first, one of each family.
std::vector<Address> usable_addresses(const Interface& interface, const std::string& family, bool allow_loopback6) {
  std::vector<Address> best;
  for (const int wanted : {AF_INET, AF_INET6}) {
    if ((family == "AF_INET" && wanted != AF_INET) || (family == "AF_INET6" && wanted != AF_INET6)) continue;
    const Address* chosen = nullptr;
    for (const InterfaceAddress& entry : interface.addresses) {
      if (entry.address.family() != wanted) continue;
      if (wanted == AF_INET6 && entry.address.is_loopback() && !allow_loopback6) continue;
      // A link-local address works on its own link only, so any other comes first.
      if (chosen == nullptr || (chosen->is_link_local() && !entry.address.is_link_local())) chosen = &entry.address;
    }
    if (chosen != nullptr) best.push_back(chosen->with_port(0));
  }
  if (best.size() == 2 && best[0].is_link_local() && !best[1].is_link_local()) std::swap(best[0], best[1]);
  return best;
}

struct Pattern {
  bool negated = false;
  bool whole_names = false;
  std::vector<std::string> entries;
};

// As in NCCL, a blank belongs to the name beside it.
Pattern parse_pattern(const std::string& text) {
  Pattern pattern;
  pattern.negated = text.starts_with('^');
  const std::string rest = text.substr(pattern.negated ? 1 : 0);
  pattern.whole_names = rest.starts_with('=');
  std::istringstream entries(rest.substr(pattern.whole_names ? 1 : 0));
  for (std::string entry; std::getline(entries, entry, ',');) {
    if (!entry.empty()) pattern.entries.push_back(entry);
  }
  return pattern;
}

bool entry_matches(const std::string& entry, bool whole_name, const Interface& interface) {
  if (const auto subnet = parse_subnet(entry)) {
    return std::any_of(interface.addresses.begin(), interface.addresses.end(), [&](const InterfaceAddress& own) {
      return own.address.in_subnet(subnet->address, subnet->prefix_length);
    });
  }
  // Old-style alias interfaces are called "eth0:1"; otherwise NCCL reads ":1" as a port and ignores it here.
  if (interface.name == entry) return true;
  const std::string name = entry.substr(0, entry.find(':'));
  return whole_name ? interface.name == name : interface.name.rfind(name, 0) == 0;
}

bool pattern_matches(const Pattern& pattern, const Interface& interface) {
  const bool listed = std::any_of(pattern.entries.begin(), pattern.entries.end(), [&](const std::string& entry) {
    return entry_matches(entry, pattern.whole_names, interface);
  });
  return listed != pattern.negated;
}

// An interface that a list names by address or subnet alone keeps only the addresses named: the routable address of a
// host may be the second one of lo.
std::vector<Interface> narrowed(std::vector<Interface> interfaces, const Pattern& pattern) {
  if (pattern.negated || pattern.entries.empty()) return interfaces;
  for (Interface& interface : interfaces) {
    if (!pattern_matches(pattern, interface)) continue;
    std::erase_if(interface.addresses,
                  [&](const InterfaceAddress& own) { return !pattern_matches(pattern, {interface.name, {own}}); });
  }
  return interfaces;
}

// Each interface with only its addresses in the subnet of `root`.
std::vector<Interface> towards(std::vector<Interface> interfaces, const Address& root) {
  for (Interface& interface : interfaces) {
    std::erase_if(interface.addresses,
                  [&](const InterfaceAddress& own) { return !root.in_subnet(own.address, own.prefix_length); });
  }
  return interfaces;
}

template <class Predicate>
std::vector<Nic> collect(const std::vector<Interface>& interfaces, const std::string& family, bool allow_loopback6,
                         Predicate wanted) {
  std::vector<Nic> nics;
  for (const Interface& interface : interfaces) {
    if (!interface.running || !wanted(interface)) continue;
    std::vector<Address> addresses = usable_addresses(interface, family, allow_loopback6);
    if (!addresses.empty()) nics.push_back({interface.name, std::move(addresses)});
  }
  return nics;
}

bool is_link_local(const Nic& nic) { return nic.addresses.front().is_link_local(); }

bool is_routable(const Nic& nic) { return !nic.addresses.front().is_loopback() && !is_link_local(nic); }

// Whether it serves containers or a VPN, by its kind or by the names that their tools give it.
bool is_overlay(const Interface& interface) {
  static constexpr auto kPrefixes = std::to_array<std::string_view>(
      {"docker", "virbr",     "br-",   "cni",   "flannel", "cali", "cilium", "lxc",       "lxd", "podman",
       "kube-",  "nodelocal", "weave", "vxlan", "tun",     "tap",  "wg",     "tailscale", "zt",  "dummy"});
  return interface.kind == Interface::Kind::Overlay ||
         std::ranges::any_of(kPrefixes, [&](std::string_view prefix) { return interface.name.starts_with(prefix); });
}

bool is_nic(const Interface& interface) { return !interface.name.starts_with("lo") && !is_overlay(interface); }

std::string stem_of(const std::string& name) { return name.substr(0, name.find_last_not_of("0123456789") + 1); }

// The interface that has `rules.source`, and then the other NICs. A veth may lead anywhere, so it counts as a NIC only
// if it is named like the first: eth1 beside eth0.
std::vector<Nic> choose_by_source(const std::vector<Interface>& interfaces, const InterfaceRules& rules) {
  const auto is_source = [&](const InterfaceAddress& own) { return own.address.same_ip(rules.source); };
  const auto first = std::ranges::find_if(
      interfaces, [&](const Interface& interface) { return std::ranges::any_of(interface.addresses, is_source); });
  if (first == interfaces.end()) return {};
  std::vector<Address> addresses = usable_addresses(*first, rules.family, false);
  if (std::erase_if(addresses, [&](const Address& own) { return own.family() == rules.source.family(); }) == 0)
    return {};
  addresses.insert(addresses.begin(), rules.source.with_port(0));
  std::vector<Nic> nics = collect(interfaces, rules.family, false, [&](const Interface& interface) {
    return &interface != &*first && is_nic(interface) &&
           (interface.kind != Interface::Kind::Veth || stem_of(interface.name) == stem_of(first->name));
  });
  std::erase_if(nics, is_link_local);
  nics.insert(nics.begin(), {first->name, std::move(addresses)});
  return nics;
}

std::vector<Nic> choose_by_default(const std::vector<Interface>& interfaces, const InterfaceRules& rules,
                                   bool allow_loopback6) {
  const auto all = [&](auto wanted) { return collect(interfaces, rules.family, allow_loopback6, wanted); };
  const auto routable = [&](auto wanted) {
    std::vector<Nic> nics = all(wanted);
    std::erase_if(nics, is_link_local);
    return nics;
  };
  const auto named = [](const char* prefix) {
    return [prefix](const Interface& interface) { return interface.name.starts_with(prefix); };
  };
  const auto is_tunnel_or_bridge = [](const Interface& interface) {
    return is_overlay(interface) && !interface.name.starts_with("docker") && !interface.name.starts_with("virbr");
  };
  // Every veth gets a link-local IPv6 address, whether or not it leads anywhere.
  const auto may_be_cabled = [](const Interface& interface) {
    return is_nic(interface) &&
           (interface.kind == Interface::Kind::Plain || !usable_addresses(interface, "AF_INET", false).empty());
  };
  const std::vector<Interface> near_root = rules.root ? towards(interfaces, *rules.root) : std::vector<Interface>();
  for (const std::vector<Nic>& nics :
       {routable(named("ib")), collect(near_root, rules.family, allow_loopback6, [](const Interface&) { return true; }),
        choose_by_source(interfaces, rules), routable(is_nic), routable(is_tunnel_or_bridge), all(may_be_cabled),
        routable(named("docker")), all(named("lo")), all(named("virbr"))}) {
    if (!nics.empty()) return nics;
  }
  return {};
}

// A prefix or an exclusion ("^lo,docker") also matches what its author did not think of, such as containers' veths.
std::vector<Nic> choose_by_pattern(const std::vector<Interface>& interfaces, const Pattern& pattern,
                                   const std::string& family, bool allow_loopback6) {
  std::vector<Nic> nics = collect(narrowed(interfaces, pattern), family, allow_loopback6,
                                  [&](const Interface& interface) { return pattern_matches(pattern, interface); });
  if (std::ranges::none_of(nics, is_routable)) return nics;
  std::erase_if(nics, [&](const Nic& nic) {
    const auto means_it = [&](const std::string& entry) {
      const auto subnet = parse_subnet(entry);
      return subnet ? nic.addresses.front().in_subnet(subnet->address, subnet->prefix_length) : entry == nic.name;
    };
    return is_link_local(nic) && std::ranges::none_of(pattern.entries, means_it);
  });
  return nics;
}

Status no_match(const std::vector<Interface>& interfaces, const InterfaceRules& rules, const Pattern& pattern) {
  std::string reasons;
  for (const Interface& interface : interfaces) {
    const char* why = "carries only ::1";
    if (!interface.running) {
      why = "is down";
    } else if (!pattern.entries.empty() && !pattern_matches(pattern, interface)) {
      why = pattern.negated ? "is excluded" : "does not match";
    } else if (usable_addresses(interface, rules.family, true).empty()) {
      why = "has no address of that family";
    }
    reasons += (reasons.empty() ? "" : ", ") + interface.name + " " + why;
  }
  return Status::system("no network interface matches NCCL_SOCKET_IFNAME='" + rules.ifname + "'" +
                        (rules.family.empty() ? "" : " and NCCL_SOCKET_FAMILY='" + rules.family + "'") +
                        "; candidates: " + (reasons.empty() ? "none" : reasons));
}

// One entry of THESEUS_NICS.
Result<Nic> resolve_nic(const std::vector<Interface>& interfaces, const std::string& entry, const std::string& family) {
  std::string candidates;
  const auto address = Address::parse(entry);
  for (const Interface& interface : interfaces) {
    candidates += (candidates.empty() ? "" : ", ") + interface.name;
    for (const InterfaceAddress& own : interface.addresses) {
      candidates += " " + own.address.ip_string();
      // All of 127.0.0.0/8 is ours, so that loopback can play several NICs.
      const bool ours = address.ok() &&
                        (own.address.same_ip(address.value()) || (own.address.is_loopback() && address->is_loopback() &&
                                                                  address->in_subnet(own.address, own.prefix_length)));
      if (ours) return Nic{entry, {address->with_port(0)}};
    }
    if (interface.name != entry) continue;
    std::vector<Address> addresses = usable_addresses(interface, family, true);
    if (addresses.empty()) return Status::argument("THESEUS_NICS names " + entry + ", which has no usable address");
    return Nic{entry, std::move(addresses)};
  }
  return Status::argument("THESEUS_NICS names '" + entry +
                          "', which is neither an interface nor an address of this host (" + candidates + ")");
}

// What this process knows of its network beyond the settings: see note_root() and nics_beyond_settings().
class Hints {
 public:
  static Hints& instance() {
    return per_process([] { return new Hints; });
  }

  void note(const std::string& host) {
    const std::lock_guard lock(mutex_);
    if (addresses_.empty() && std::ranges::count(hosts_, host) == 0) hosts_.push_back(host);
  }

  // Asks the routing table anew each time, since the own addresses may change.
  Address source() {
    if (const char* master = std::getenv("MASTER_ADDR"); master != nullptr && *master != '\0') note(master);
    const std::lock_guard lock(mutex_);
    while (addresses_.empty() && looked_up_ < hosts_.size()) {
      if (auto found = Address::resolve(hosts_[looked_up_++]); found.ok()) addresses_ = std::move(*found);
      std::erase_if(addresses_, [](const Address& address) { return !reaches(address); });
    }
    const auto reached = std::ranges::find_if(addresses_, reaches);
    return reached == addresses_.end() ? Address() : source_address(*reached);
  }

  void keep(const std::string& nics) {
    const std::lock_guard lock(mutex_);
    if (nics_.empty()) nics_ = nics;
  }

  std::string kept() {
    const std::lock_guard lock(mutex_);
    return nics_;
  }

 private:
  // A link-local source for another destination is a pod's way out through NAT, which no peer can answer.
  static bool reaches(const Address& root) {
    const Address source = source_address(root);
    return source.valid() && !source.is_loopback() && source.is_link_local() == root.is_link_local();
  }

  std::mutex mutex_;
  std::vector<std::string> hosts_;
  size_t looked_up_ = 0;
  std::vector<Address> addresses_;
  std::string nics_;
};

// In the form of THESEUS_NICS: by name, unless the name alone would give another address.
std::string as_list(const std::vector<Nic>& nics, const std::vector<Interface>& interfaces) {
  std::string list;
  for (const Nic& nic : nics) {
    const Result<Nic> named = resolve_nic(interfaces, nic.name, settings::socket_family());
    const bool by_name = named.ok() && named->addresses.front() == nic.addresses.front();
    list += (list.empty() ? "" : ",") + (by_name ? nic.name : nic.addresses.front().ip_string());
  }
  return list;
}

InterfaceRules rules_from_settings(const std::vector<Interface>& interfaces) {
  InterfaceRules rules{settings::socket_ifname(), settings::socket_family(), std::nullopt};
  if (const std::string root = settings::comm_id(); !root.empty()) {
    // A host that resolves its own name to 127.0.1.1 is still reached by others over a real interface.
    const bool local = Address::parse(root).ok() || root.starts_with("localhost");
    const auto addresses = Address::resolve(root);
    if (addresses.ok() && (local || !addresses->front().is_loopback())) rules.root = addresses->front();
  }
  if (!settings::host().empty() && rules.ifname.empty()) rules.ifname = "=lo";
  // Looking up a name can take long, so it is left out where there is nothing to choose.
  size_t choices = 0;
  for (const Interface& interface : interfaces) {
    choices += std::ranges::count_if(interface.addresses,
                                     [](const InterfaceAddress& own) { return !own.address.is_loopback(); });
  }
  if (choices > 1 && parse_pattern(rules.ifname).entries.empty()) rules.source = Hints::instance().source();
  return rules;
}

// As the launchers in theseus_py/launch.py tell it.
std::string local_rank_of_launcher() {
  const auto value_of = [](const char* variable) {
    const char* value = std::getenv(variable);
    return trim(value == nullptr ? "" : value);
  };
  for (const char* variable : {"LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID"}) {
    if (!value_of(variable).empty()) return value_of(variable);
  }
  // Every child of a batch script, or of salloc's shell (a step with an id of ten digits), has SLURM_LOCALID=0.
  constexpr size_t kDigitsOfSpecialSteps = 10;
  const std::string step = value_of("SLURM_STEP_ID");
  const bool in_shell = step.empty() ? !value_of("SLURM_JOB_NODELIST").empty() : step.size() >= kDigitsOfSpecialSteps;
  return in_shell && value_of("SLURM_NTASKS") != "1" ? "" : value_of("SLURM_LOCALID");
}

Result<std::vector<Nic>> listed_nics(const std::vector<Interface>& interfaces) {
  const Result<std::string> list = nics_of_local_rank(settings::nics(), local_rank_of_launcher());
  Result<std::vector<Nic>> nics =
      list.ok() ? resolve_nics(interfaces, *list, settings::socket_family()) : list.status();
  if (!nics.ok()) reject_address_settings();
  return nics;
}

Result<std::vector<Nic>> nics_by_settings(const std::vector<Interface>& interfaces, const InterfaceRules& rules) {
  Result<std::vector<Nic>> nics = choose_interfaces(interfaces, rules);
  if (!nics.ok()) reject_address_settings();
  return nics;
}

}  // namespace

Result<std::vector<Nic>> choose_interfaces(const std::vector<Interface>& interfaces, const InterfaceRules& rules) {
  const Pattern pattern = parse_pattern(rules.ifname);
  for (const bool allow_loopback6 : {false, true}) {
    // "", "^" and "=" name nothing, and so choose nothing: as if unset.
    std::vector<Nic> nics = pattern.entries.empty()
                                ? choose_by_default(interfaces, rules, allow_loopback6)
                                : choose_by_pattern(interfaces, pattern, rules.family, allow_loopback6);
    if (!nics.empty()) return nics;
  }
  return no_match(interfaces, rules, pattern);
}

Result<std::vector<Nic>> resolve_nics(const std::vector<Interface>& interfaces, const std::string& list,
                                      const std::string& family) {
  std::vector<Nic> nics;
  for (const std::string& entry : split_list(list)) {
    auto nic = resolve_nic(interfaces, entry, family);
    if (!nic.ok()) return nic.status();
    nics.push_back(std::move(nic).value());
  }
  if (nics.empty()) return Status::argument("THESEUS_NICS='" + list + "' names no interface");
  return nics;
}

Result<std::vector<Nic>> resolve_gloo_names(const std::vector<Interface>& interfaces, const std::string& list,
                                            const std::string& family) {
  std::string candidates;
  for (const Interface& interface : interfaces) candidates += (candidates.empty() ? "" : ", ") + interface.name;
  const auto refuse = [&](const std::string& what) {
    return Status::argument("GLOO_SOCKET_IFNAME names " + what + "; the interfaces with an address are " + candidates);
  };
  std::vector<Nic> nics;
  for (const std::string& name : split_list(list)) {
    const auto interface = std::ranges::find(interfaces, name, &Interface::name);
    if (interface == interfaces.end()) return refuse("'" + name + "', which does not exist or has no address");
    std::vector<Address> addresses = usable_addresses(*interface, family, false);
    if (addresses.empty()) addresses = usable_addresses(*interface, "", true);  // NCCL_SOCKET_FAMILY is not gloo's
    nics.push_back({name, std::move(addresses)});
  }
  if (nics.empty()) return refuse("no interface");
  return nics;
}

void note_root(const std::string& host) { Hints::instance().note(host); }

Result<std::string> nics_of_local_rank(const std::string& lists, const std::string& local_rank) {
  const std::vector<std::string> each = split_list(lists, ';');
  if (each.size() <= 1) return each.empty() ? lists : each.front();
  if (std::ranges::count(lists, ';') > std::ssize(each) - (trim(lists).ends_with(';') ? 0 : 1)) {
    return Status::argument("THESEUS_NICS='" + lists + "' has an empty list; give every local rank a NIC");
  }
  size_t rank = 0;
  const char* end = local_rank.data() + local_rank.size();
  const auto parsed = std::from_chars(local_rank.data(), end, rank);
  if (parsed.ec != std::errc() || parsed.ptr != end) {
    return Status::argument("THESEUS_NICS has a list for each local rank, but this process's is " +
                            (local_rank.empty() ? "unknown" : "'" + local_rank + "'") +
                            ": start it with torchrun, mpirun or srun, or set LOCAL_RANK");
  }
  return each[rank % each.size()];
}

std::string interfaces_despite_nccl() {
  if (settings::socket_ifname().empty() && settings::socket_family().empty() && settings::comm_id().empty()) return "";
  const Result<std::vector<Interface>> interfaces = list_interfaces();
  if (!interfaces.ok()) return "";
  const Result<std::vector<Nic>> named = choose_interfaces(*interfaces, rules_from_settings(*interfaces));
  if (named.ok() && (is_routable(named->front()) || !settings::host().empty())) return "";
  InterfaceRules rules;
  rules.source = Hints::instance().source();
  const Result<std::vector<Nic>> nics = choose_interfaces(*interfaces, rules);
  if (!nics.ok() || (named.ok() && !rules.source.valid())) return "";
  std::string names;
  for (const Nic& nic : *nics) names.append(names.empty() ? "" : ",").append(nic.name);
  return names;
}

Result<std::vector<Nic>> local_nics(const std::string& gloo_names) {
  auto interfaces = list_interfaces();
  if (!interfaces.ok()) return interfaces.status();
  if (!settings::nics().empty()) return listed_nics(interfaces.value());
  const InterfaceRules rules = gloo_names.empty() ? rules_from_settings(*interfaces) : InterfaceRules();
  Result<std::vector<Nic>> nics = gloo_names.empty()
                                      ? nics_by_settings(*interfaces, rules)
                                      : resolve_gloo_names(*interfaces, gloo_names, settings::socket_family());
  // Rails without other evidence pair up by their numbers, and the root's own host may not know which NIC leads to it.
  if (nics.ok() && rules.source.valid()) {
    std::ranges::stable_sort(
        *nics, {}, [&](const Nic& nic) { return std::ranges::find(*interfaces, nic.name, &Interface::name); });
  }
  if (nics.ok() && (!gloo_names.empty() || rules.source.valid())) Hints::instance().keep(as_list(*nics, *interfaces));
  return nics;
}

std::vector<Nic> passed_over_nics(const std::vector<Interface>& interfaces, const std::vector<Nic>& chosen) {
  std::vector<Interface> hopeful = interfaces;
  for (Interface& interface : hopeful) {
    interface.running = true;
    if (interface.kind == Interface::Kind::Veth) interface.kind = Interface::Kind::Plain;
  }
  Result<std::vector<Nic>> nics = choose_interfaces(hopeful, rules_from_settings(interfaces));
  if (!nics.ok()) return {};
  std::erase_if(
      *nics, [&](const Nic& nic) { return !is_routable(nic) || std::ranges::count(chosen, nic.name, &Nic::name) > 0; });
  return std::move(*nics);
}

std::string nics_beyond_settings() { return settings::nics().empty() ? Hints::instance().kept() : ""; }

Result<std::vector<Address>> control_addresses(const std::string& gloo_names) {
  auto interfaces = list_interfaces();
  if (!interfaces.ok()) return interfaces.status();
  const bool as_gloo = !gloo_names.empty() && (settings::nics().empty() || settings::socket_ifname().empty());
  auto nics = as_gloo ? resolve_gloo_names(*interfaces, gloo_names, settings::socket_family())
                      : nics_by_settings(*interfaces, rules_from_settings(*interfaces));
  if (!nics.ok() && !gloo_names.empty()) nics = resolve_gloo_names(*interfaces, gloo_names, settings::socket_family());
  if (!nics.ok()) return nics.status();
  if (!is_routable(nics->front()) && !settings::nics().empty()) {
    // No other host can reach that address; the first rail's may do. A bad THESEUS_NICS is reported with the rails.
    const auto rails = listed_nics(interfaces.value());
    if (rails.ok() && is_routable(rails->front())) return rails->front().addresses;
  }
  return nics->front().addresses;
}

}  // namespace theseus
