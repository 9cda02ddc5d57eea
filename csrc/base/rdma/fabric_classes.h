// A site's table of the RDMA classes that priorities may use (THESEUS_IB_CLASSES).
//
// A fabric is lossless and has congestion control only in the classes that its operator has set up, so no priority
// moves RDMA traffic unless this table says where to.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "base/result.h"

namespace theseus {

// What a queue pair is connected with.
struct FabricClass {
  uint8_t traffic_class = 0;  // DSCP times 4, plus the two bits of ECN
  uint8_t service_level = 0;

  friend bool operator==(const FabricClass&, const FabricClass&) = default;
};

class FabricClasses {
 public:
  // "TC[:SL],TC[:SL]...", lowest priority first; or empty.
  static Result<FabricClasses> parse(const std::string& text);
  // The same, but a malformed text gives a warning and an empty table.
  static FabricClasses parse_or_warn(const std::string& text);

  int count() const { return static_cast<int>(entries_.size()); }
  // The class for a priority, which is a DSCP from CS0 to CS5. These six are spread over the table, so as many levels
  // as it has entries get one each. `own`, the class that the traffic has without a priority, supplies what an entry
  // leaves out: the service level, and the bits of ECN. An empty table gives `own`, and tells the user why, once.
  FabricClass of(uint8_t dscp, FabricClass own) const;

 private:
  struct Entry {
    uint8_t traffic_class;
    std::optional<uint8_t> service_level;
  };
  std::vector<Entry> entries_;
};

// The table of this process's settings.
const FabricClasses& fabric_classes();

}  // namespace theseus
