#include "net_plugin/site/protocol.h"

namespace theseus::nccl_net::site {

std::string Report::encode() const {
  WireWriter out;
  out.number(switches).number(calls).number(static_cast<uint8_t>(reaches_memory));
  for (const uint64_t count : pieces) out.number(count);
  for (const auto& [tag, counts] : tags) out.number(tag).number(counts.posted).number(counts.arrived);
  return out.take();
}

Report Report::decode(WireReader& in) {
  Report report{in.number<uint32_t>(), in.number<uint64_t>(), in.flag(), {}};
  for (uint64_t& count : report.pieces) count = in.number<uint64_t>();
  while (in.ok() && in.left() > 0) {
    Counts& counts = report.tags[in.number<int>()];
    counts = {in.number<uint64_t>(), in.number<uint64_t>()};
  }
  return report;
}

}  // namespace theseus::nccl_net::site
