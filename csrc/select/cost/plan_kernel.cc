#include "select/cost/plan_kernel.h"

#include <algorithm>
#include <deque>
#include <map>
#include <span>
#include <tuple>

namespace theseus {
namespace {

Hops longer_of(const Hops& a, const Hops& b) { return {std::max(a.all, b.all), std::max(a.remote, b.remote)}; }

// One rank's steps for a micro-batch, with pieces as the unit of all amounts.
struct RankWalk {
  const RankPlan* part = nullptr;
  FlatBlock block;
  std::vector<ModelStep> steps{};
  Hops hops{};                    // that its latest step is behind
  double sent = 0, received = 0;  // inside its host
  double proxied = 0, touched = 0;
};

// Runs one micro-batch of all ranks, to find the steps that wait for a message and the longest chain of messages.
class PlanWalk {
 public:
  PlanWalk(const Plan& plan, const Topology& topology) : topology_(topology) {
    for (const RankPlan& part : plan.rank_plans) {
      FlatProgram program = flatten(plan, part, /*fused=*/true);
      ranks.push_back({&part, program.blocks.empty() ? FlatBlock{} : std::move(program.blocks[0])});
    }
  }

  // False: the ranks wait for each other.
  bool run() {
    for (bool moved = true; moved;) {
      moved = false;
      for (RankWalk& rank : ranks) {
        while (advance(rank)) moved = true;
      }
    }
    return std::ranges::all_of(ranks,
                               [](const RankWalk& rank) { return rank.steps.size() == rank.block.steps.size(); });
  }

  std::vector<RankWalk> ranks;
  double upwards = 0, downwards = 0;                 // pieces between the halves of the ranks
  std::map<std::pair<NicId, bool>, double> on_nics;  // and whether they leave

 private:
  static const Connection& connection_of(const RankWalk& rank, const device::Operand& operand) {
    return rank.part->connections[static_cast<size_t>(rank.block.links[operand.link])];
  }

  bool is_far(const RankWalk& rank, const device::Operand& operand) const {
    return topology_.host_of_rank[connection_of(rank, operand).peer] != topology_.host_of_rank[rank.part->rank];
  }

  // The hops of the messages under way.
  std::deque<Hops>& queue_of(const RankWalk& rank, const device::Operand& operand) {
    const Connection& end = connection_of(rank, operand);
    const int own = rank.part->rank;
    return queues_[{end.outgoing ? own : end.peer, end.outgoing ? end.peer : own, end.rail, end.channel}];
  }

  bool advance(RankWalk& rank) {
    if (rank.steps.size() == rank.block.steps.size()) return false;
    const device::Step& step = rank.block.steps[rank.steps.size()];
    const auto operands = std::span(rank.block.operands).subspan(step.first_operand, step.operands);
    Hops hops = rank.hops;
    bool remote = false;
    for (const device::Operand& operand : operands) {
      if (operand.space != device::Space::Arriving) continue;
      if (queue_of(rank, operand).empty()) return false;
      hops = longer_of(hops, queue_of(rank, operand).front());
      remote |= is_far(rank, operand);
    }
    ModelStep& made = rank.steps.emplace_back();
    made.awaits = hops.all > rank.hops.all;
    made.remote = remote;
    rank.hops = hops;
    for (const device::Operand& operand : operands) pass(rank, operand);
    for (const device::Move& move : std::span(rank.block.moves).subspan(step.first_move, step.moves)) {
      add(made, move, operands.subspan(move.first, move.sources));
    }
    return true;
  }

  void pass(RankWalk& rank, const device::Operand& operand) {
    ++rank.touched;
    if (operand.space < device::Space::Arriving) return;
    const Connection& end = connection_of(rank, operand);
    const Hops onwards{rank.hops.all + 1, rank.hops.remote + (is_far(rank, operand) ? 1 : 0)};
    end.outgoing ? queue_of(rank, operand).push_back(onwards) : queue_of(rank, operand).pop_front();
    if (is_far(rank, operand)) {
      ++rank.proxied;
      ++on_nics[{nic_of(topology_, rank.part->rank, end.rail), end.outgoing}];
      return;
    }
    ++(end.outgoing ? rank.sent : rank.received);
    const int half = static_cast<int>(ranks.size()) / 2;
    const bool from_lower = rank.part->rank < half, to_lower = end.peer < half;
    if (end.outgoing && from_lower != to_lower) ++(from_lower ? upwards : downwards);
  }

  static void add(ModelStep& step, const device::Move& move, std::span<const device::Operand> sources) {
    const auto slots = static_cast<int>(std::ranges::count(sources, device::Space::Arriving, &device::Operand::space));
    const ModelMove made{.buffers = move.sources - slots, .slots = slots, .copies = move.keeps, .sends = move.sends};
    const auto kind = [](const ModelMove& m) { return std::tuple(m.buffers, m.slots, m.copies, m.sends); };
    const auto equal = std::ranges::find(step.moves, kind(made), kind);
    if (equal == step.moves.end()) {
      step.moves.push_back(made);
    } else {
      ++equal->times;
    }
  }

  const Topology& topology_;
  std::map<std::tuple<int, int, int, int>, std::deque<Hops>> queues_;
};

ModelKernel kernel_of_rank(const RankWalk& rank, const ShapedKernel& shaped, const Hops& hops) {
  ModelKernel kernel = shaped.kernel;
  kernel.steps = rank.steps;
  for (ModelStep& step : kernel.steps) {
    for (ModelMove& move : step.moves) move.bytes = shaped.piece;
  }
  // What comes before a TB's first step is a relay: later micro-batches find that message waiting.
  if (!kernel.steps.empty()) kernel.steps.front().awaits = false;
  kernel.relays = hops.all - static_cast<double>(std::ranges::count(kernel.steps, true, &ModelStep::awaits));
  const auto awaits_remote = [](const ModelStep& step) { return step.awaits && step.remote; };
  const auto own = static_cast<double>(std::ranges::count_if(kernel.steps, awaits_remote));
  kernel.remote_relays = std::clamp(hops.remote - own, 0.0, kernel.relays);
  return kernel;
}

}  // namespace

// Slice 0 has the most bytes of a chunk: a whole piece in every micro-batch, but for what the last one lacks.
double first_slice_over_mean(const LaunchShape& shape, double chunk_bytes) {
  const double before_last = (shape.micro_batches - 1.0) * shape.piece;
  const double first = before_last + std::min<double>(shape.piece, chunk_bytes - before_last * shape.slices);
  return first * shape.slices / chunk_bytes;
}

ShapedKernel shaped_kernel(const LaunchShape& shape, double chunk_bytes) {
  ShapedKernel shaped;
  shaped.piece = std::min<double>(shape.piece, chunk_bytes);
  shaped.kernel.code = shape.protocol == device::Protocol::LL ? kLlCode : kSimpleCode;
  shaped.kernel.blocks = shape.slices;
  shaped.kernel.batches = std::max(chunk_bytes / (shaped.piece * shape.slices), 1.0);
  return shaped;
}

Result<PlanKernelModel> model_of_plan(const Plan& plan, size_t count, size_t element, const LaunchLimits& limits,
                                      const ModelCluster& cluster) {
  const auto is_sliced = [](const RankPlan& part) { return part.thread_blocks.size() <= 1 && fits_kernels(part); };
  if (plan.rank_plans.size() != static_cast<size_t>(plan.ranks) || plan.loop != LoopOrder::MicroBatches ||
      !std::ranges::all_of(plan.rank_plans, is_sliced)) {
    return Status::argument("plan '" + plan.name + "' is not one that GPUs run in slices: the model needs all ranks, " +
                            "with one thread block each and folds of at most 64 values");
  }
  PlanWalk walk(plan, cluster.topology);
  if (!walk.run()) return Status::argument("the ranks of plan '" + plan.name + "' wait for each other");

  const auto pieces = static_cast<size_t>(plan.chunks_per_block);
  const size_t elements = std::max<size_t>((count + pieces - 1) / pieces, 1);
  const auto chunk_bytes = static_cast<double>(elements * element);
  const LaunchShape shape = launch_shape(plan, count, element, limits);
  ShapedKernel shaped = shaped_kernel(shape, chunk_bytes);
  PlanKernelModel model;
  double on_links = 0, most_touched = 0, all_touched = 0;
  for (const RankWalk& rank : walk.ranks) {
    model.hops = longer_of(model.hops, rank.hops);
    on_links = std::max({on_links, rank.sent, rank.received});
    most_touched = std::max(most_touched, rank.touched);
    all_touched += rank.touched;
    shaped.kernel.proxy_messages = std::max(shaped.kernel.proxy_messages, rank.proxied * shape.slices);
  }
  for (const auto& [end, messages] : walk.on_nics) {
    const auto slow = cluster.slow.find(end.first);
    const double speed = slow == cluster.slow.end() ? 1 : std::max(slow->second, 1) / 100.0;
    shaped.kernel.nic_bytes = std::max(shaped.kernel.nic_bytes, messages * shaped.piece * shape.slices / speed);
  }
  shaped.kernel.link_bytes = on_links * shaped.piece * shape.slices;
  shaped.kernel.crossing_bytes = std::max(walk.upwards, walk.downwards) * shaped.piece * shape.slices;

  double slowest = -1;
  for (const RankWalk& rank : walk.ranks) {
    ModelKernel kernel = kernel_of_rank(rank, shaped, model.hops);
    const double seconds = kernel_time(kernel, cluster.machine).seconds;
    if (seconds <= slowest) continue;
    slowest = seconds;
    model.kernel = std::move(kernel);
  }
  if (all_touched > 0) {
    model.busiest_over_mean = most_touched * plan.ranks / all_touched * first_slice_over_mean(shape, chunk_bytes);
  }
  return model;
}

}  // namespace theseus
