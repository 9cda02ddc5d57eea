// Which RDMA ports and which of their addresses to use, by NCCL's settings. Pure.
#pragma once

#include <optional>
#include <span>
#include <string>
#include <string_view>

#include "base/result.h"
#include "drivers/verbs/abi.h"

namespace theseus::verbs {

// NCCL_IB_HCA: an optional ^ (all but these), an optional = (whole names, not prefixes), then a comma list of
// name[:port]. Further fields of an entry are ignored. An empty list selects every port.
bool selects_port(std::string_view list, std::string_view device, int port);

struct GidEntry {
  int index = 0;
  Gid gid = {};
  int roce_version = 0;  // 0: unknown, as in some containers

  bool same_but_for_index(const GidEntry& other) const {
    return gid == other.gid && roce_version == other.roce_version;
  }
};

// Of RoCE ports.
struct GidRules {
  int index = -1;                  // NCCL_IB_GID_INDEX; -1: search
  std::string family = "AF_INET";  // NCCL_IB_ADDR_FAMILY
  std::string range;               // NCCL_IB_ADDR_RANGE, such as 10.0.0.0/8; empty: any
  int roce_version = 2;            // NCCL_IB_ROCE_VERSION_NUM
};

// With an index in `rules`: the first of `earlier` that is still in the table, at whatever index, else the entry at
// that index. An address that is removed and restored moves, since open queue pairs hold its old entry.
//
// Otherwise the first entry of the wanted version, family and range that is not link-local; without one, of the other
// family; and last a link-local one, which works inside a subnet. `table`: the entries that are not zero. The error
// names the setting to change.
Result<GidEntry> choose_gid(std::span<const GidEntry> table, const GidRules& rules,
                            std::span<const GidEntry> earlier = {});

// How far two PCI devices are apart, in NCCL's terms: below one switch, below several, through a processor, or through
// two. Loc, the same device, is never the result: as a limit it allows nothing.
enum class PciDistance { Loc, Pix, Pxb, Phb, Sys };

struct PciPlace {
  std::string path;    // in sysfs, without links; empty: unknown
  int numa_node = -1;  // -1: unknown
};

PciDistance pci_distance(const PciPlace& a, const PciPlace& b);
// "PXB".
std::string_view name_of(PciDistance distance);
// A value of NCCL_NET_GDR_LEVEL as the settings give it: such a name in capitals.
Result<PciDistance> parse_pci_distance(std::string_view text);

// "10.0.0.1" or "fe80::1".
std::string text_of(const Gid& gid);

}  // namespace theseus::verbs
