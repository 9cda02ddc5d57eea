#include "compiler/algorithms/cables.h"

#include <algorithm>
#include <charconv>
#include <map>
#include <ranges>
#include <utility>
#include <vector>

#include "compiler/algorithms/spread.h"
#include "schedule/places.h"

namespace theseus {
namespace {

// The hosts, numbered as by ranks_by_host(), and the shortest paths between them.
class CableGraph {
 public:
  explicit CableGraph(const Topology& topology)
      : ranks_(ranks_by_host(topology)), places_(topology.host_of_rank.size()), links_(ranks_.size()) {
    for (size_t host = 0; host < ranks_.size(); ++host) {
      for (size_t lane = 0; lane < ranks_[host].size(); ++lane) places_[ranks_[host][lane]] = {host, lane};
      index_of_[topology.host_of_rank[ranks_[host].front()]] = host;
    }
  }

  void add(const Cable& cable, int rail) { add(index_of_.at(cable.hosts[0]), index_of_.at(cable.hosts[1]), rail); }
  void add_ring(int rails) {
    const size_t hosts = ranks_.size();
    for (size_t host = 0; host < (hosts > 2 ? hosts : hosts - 1); ++host) {
      for (int rail = 0; rail < rails; ++rail) add(host, (host + 1) % hosts, rail);
    }
  }

  // False if a host is cut off.
  bool find_paths() {
    for (size_t from = 0; from < ranks_.size(); ++from) {
      std::vector<int>& hops = hops_.emplace_back(ranks_.size(), -1);
      std::vector<size_t> reached{from};
      hops[from] = 0;
      for (size_t next = 0; next < reached.size(); ++next) {
        for (const Link& link : links_[reached[next]]) {
          if (hops[link.host] >= 0) continue;
          hops[link.host] = hops[reached[next]] + 1;
          reached.push_back(link.host);
        }
      }
      if (reached.size() < ranks_.size()) return false;
    }
    return true;
  }

  // Whether there are several hosts, and one path between any two, perhaps of parallel cables.
  bool is_tree() const {
    size_t ends = 0;
    for (const std::vector<Link>& links : links_) {
      for (const Link& link : links) ends += &*std::ranges::find(links, link.host, &Link::host) == &link ? 1 : 0;
    }
    return ranks_.size() > 2 && ends == 2 * (ranks_.size() - 1);
  }

  // The ranks of the host whose farthest host is nearest.
  const std::vector<int>& centre() const {
    const auto best = std::ranges::min_element(hops_, {}, [](const auto& hops) { return std::ranges::max(hops); });
    return ranks_[static_cast<size_t>(best - hops_.begin())];
  }

  size_t hosts() const { return ranks_.size(); }

  // `chunk` goes from `owner` to all other ranks. `piece` chooses among equally short paths.
  void spread(int owner, int chunk, int piece, Transfers& transfers) const {
    const size_t from = places_[owner].host;
    for (size_t host = 0; host < ranks_.size(); ++host) {
      if (host != from) transfers.push_back(hop_to(host, owner, chunk, piece));
      for (const int rank : ranks_[host]) {
        if (rank != relay(host, owner)) transfers.push_back(inside(rank, owner, chunk));
      }
    }
  }

  // The part of spread() that leads to `target`.
  void send(int owner, int target, int chunk, int piece, Transfers& transfers) const {
    size_t host = places_[target].host;
    if (target != relay(host, owner)) transfers.push_back(inside(target, owner, chunk));
    while (host != places_[owner].host) {
      transfers.push_back(hop_to(host, owner, chunk, piece));
      host = places_[transfers.back().src].host;
    }
  }

 private:
  struct Place {
    size_t host = 0;
    size_t lane = 0;  // among the ranks of its host
  };
  struct Link {
    size_t host;
    int16_t rail;
  };

  void add(size_t first, size_t second, int rail) {
    links_[first].push_back({second, static_cast<int16_t>(rail)});
    links_[second].push_back({first, static_cast<int16_t>(rail)});
  }

  // The rank of a host that takes and passes on the chunks of `owner`.
  int relay(size_t host, int owner) const { return ranks_[host][places_[owner].lane % ranks_[host].size()]; }

  Transfer hop_to(size_t host, int owner, int chunk, int piece) const {
    const std::vector<int>& hops = hops_[places_[owner].host];
    auto nearer = links_[host] | std::views::filter([&](const Link& link) { return hops[link.host] < hops[host]; });
    const auto choices = std::max<ptrdiff_t>(std::ranges::distance(nearer), 1);
    const Link link = *std::ranges::next(nearer.begin(), piece % choices);
    return {relay(link.host, owner), relay(host, owner), hops[link.host], chunk, TransferOp::Copy, link.rail};
  }

  Transfer inside(int rank, int owner, int chunk) const {
    const size_t host = places_[rank].host;
    return {relay(host, owner), rank, hops_[places_[owner].host][host], chunk, TransferOp::Copy, 0};
  }

  std::vector<std::vector<int>> ranks_;   // by host
  std::vector<Place> places_;             // by rank
  std::vector<std::vector<Link>> links_;  // by host
  std::vector<std::vector<int>> hops_;    // between two hosts
  std::map<int, size_t> index_of_;        // by Topology::host_of_rank
};

Result<CableGraph> graph_without(const std::string& left_out, const Topology& topology) {
  std::vector<bool> unused(topology.cables.size(), false);
  for (const auto part : std::views::split(left_out, ',')) {
    const std::string_view text(part.begin(), part.end());
    size_t cable = 0;
    const auto parsed = std::from_chars(text.data(), text.data() + text.size(), cable);
    if (parsed.ec != std::errc() || parsed.ptr != text.data() + text.size() || cable >= unused.size()) {
      return Status::argument("algorithm 'cables' cannot leave out '" + std::string(text) + "': these hosts have " +
                              std::to_string(unused.size()) + " cables, which count from 0");
    }
    unused[cable] = true;
  }
  CableGraph graph(topology);
  for (size_t cable = 0; cable < unused.size(); ++cable) {
    if (!unused[cable]) graph.add(topology.cables[cable], rail_of_cable(topology.cables, cable));
  }
  if (topology.cables.empty()) graph.add_ring(topology.rails);
  if (graph.find_paths()) return graph;
  return Status::argument("algorithm 'cables' cannot reach all hosts without cables " + left_out);
}

// The ranks that own an equal part each of a collective whose chunks go to all ranks.
std::vector<int> owners_of(Collective collective, const CableGraph& graph, const Topology& topology, int root) {
  if (is_rooted(collective)) return {root};
  // With owners on all hosts of a line, the cables at its ends would carry one half of the AllReduce only outwards and
  // the other only inwards.
  if (collective == Collective::AllReduce && graph.is_tree()) return graph.centre();
  const auto all = std::views::iota(0, static_cast<int>(topology.host_of_rank.size()));
  return {all.begin(), all.end()};
}

}  // namespace

Result<Algorithm> along_cables(const std::string& left_out, Collective collective, const Topology& topology, int root) {
  const Result<CableGraph> graph = graph_without(left_out, topology);
  if (!graph.ok()) return graph.status();
  const auto ranks = static_cast<int>(topology.host_of_rank.size());
  const int pieces = graph->hosts() == 1 ? 1 : topology.rails * (graph->is_tree() || graph->hosts() == 2 ? 1 : 2);
  const bool has_targets =
      collective == Collective::AllToAll || collective == Collective::Gather || collective == Collective::Scatter;
  Transfers transfers;
  int chunks = 0;
  for (const int owner : owners_of(collective, *graph, topology, root)) {
    for (int target = 0; target < (has_targets ? ranks : 1); ++target) {
      for (int piece = 0; piece < pieces; ++piece, ++chunks) {
        has_targets ? graph->send(owner, target, chunks, piece, transfers)
                    : graph->spread(owner, chunks, piece, transfers);
      }
    }
  }
  transfers =
      collective == Collective::Gather ? backwards(transfers, TransferOp::Copy) : used_as(collective, transfers);
  sort_transfers(transfers);
  const std::string name = std::string(kCablesAlgorithm) + (left_out.empty() ? "" : ":" + left_out);
  return Algorithm{name, collective, ranks, chunks, is_rooted(collective) ? root : 0, std::move(transfers)};
}

}  // namespace theseus
