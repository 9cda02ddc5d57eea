// The resource tree of one communicator: what schedules need in order to run, each thing at the highest layer where it
// stays valid (Theseus, "Switching cheaply: the resource tree and delta migration").
//
// A request walks from the root to a leaf. A missing vertex is built; one whose tag is the selected schedule is reused;
// one with another tag is migrated, which builds only the difference, and only along this path. So a schedule that is
// never selected costs nothing, and a replaced one is migrated path by path, as requests visit them.
//
//     L0            global                       key: none          tag: none
//     L1         S0        S1                    key: family        tag: S2, S1     (S2 replaced S0)
//     L2      B0    B1       B0                  key: buffer        tag: S2, S2, S1
//     L3   [0,1) [0,1) [1,2)   [1,2)             key: range         tag: S2, S2, S0, S1
//
// The last leaf under B1 keeps the tag S0 until a request visits it, and is never used with that tag.
//
// A Lease pins its path from selection to completion. Migrating a pinned vertex makes a copy that takes its place in
// the tree, and the pinned one stays until its last lease is released. Above the budget, the least recently used
// vertices are evicted, leaves first. Pinned ones never are, so they may exceed the budget.
//
// The tree is pure bookkeeping, used under the communicator's lock. What peers hold follows from message headers, never
// from a hit here, so ranks may evict differently.
#pragma once

#include <array>
#include <cassert>
#include <cstdint>
#include <map>
#include <memory>
#include <unordered_map>
#include <vector>

#include "resource/builder.h"

namespace theseus {

// The size of a vertex without its part.
inline constexpr size_t kVertexBytes = 256;

// What a walk did with a vertex. Copied: migrated while a lease held it.
enum class Visit : uint8_t { Reused, Built, Migrated, Copied };
inline constexpr size_t kVisits = 4;

struct LayerStatistics {
  size_t vertices = 0;
  size_t bytes = 0;
  std::array<uint64_t, kVisits> visits = {};  // by Visit, so far
  uint64_t evicted = 0;
};

struct TreeStatistics {
  std::array<LayerStatistics, kLayers> layers;
  size_t bytes = 0;          // all of it
  size_t retired = 0;        // vertices that are out of the tree and still pinned
  size_t retired_bytes = 0;  // part of `bytes`
  size_t arena_bytes = 0;    // likewise
  uint64_t arena_resizes = 0;
  uint64_t walks = 0;
  uint64_t recalls = 0;
  Delta built;     // by building, so far
  Delta migrated;  // by migrating, so far
};

class ResourceTree {
  struct Vertex;

 public:
  // The path that a walk ended at. It is valid for recall() until the tree changes.
  struct Trail {
    std::array<Vertex*, kLayers> path = {};
    uint64_t changes = 0;
  };

  // A pinned path. It must be released under the same lock, before the tree is destroyed.
  class Lease {
   public:
    Lease() = default;
    Lease(Lease&& other) noexcept : tree_(other.tree_), path_(other.path_) { other.tree_ = nullptr; }
    Lease& operator=(Lease&& other) noexcept;
    ~Lease() { release(); }
    explicit operator bool() const { return tree_ != nullptr; }
    void release() {
      if (tree_ == nullptr) return;
      // Leaf first, so that a retired child never outlives its parent.
      for (size_t i = kLayers; i-- > 0;) tree_->unpin(*path_[i]);
      tree_ = nullptr;
    }

    const std::shared_ptr<Part>& shared(Layer layer) const;
    template <class T>
    T& part(Layer layer) const {
      return static_cast<T&>(*shared(layer));
    }
    PartPointers parts() const;
    // Of the tree as it is now.
    Trail trail() const;

   private:
    friend class ResourceTree;
    Lease(ResourceTree* tree, const std::array<Vertex*, kLayers>& path) : tree_(tree), path_(path) {}
    ResourceTree* tree_ = nullptr;
    std::array<Vertex*, kLayers> path_ = {};
  };

  // `builder` outlives the tree. `budget`: bytes.
  ResourceTree(Builder& builder, size_t budget);
  ~ResourceTree();
  ResourceTree(const ResourceTree&) = delete;
  ResourceTree& operator=(const ResourceTree&) = delete;

  // Returns the pinned path of a request, up to date for its schedule. After an error of the builder the tree is still
  // consistent, and stale vertices keep their old tags.
  Result<Lease> walk(const ResourceRequest& request);
  // What the last walk that succeeded did, by layer.
  const std::array<Visit, kLayers>& last_visits() const { return visits_; }
  // Pins the path of an earlier walk in a few nanoseconds, for callers that cache selections. An empty lease means that
  // the tree has changed: walk again.
  Lease recall(const Trail& trail) {
    if (trail.changes != changes_ || trail.path[0] == nullptr) [[unlikely]]
      return {};
    ++clock_;
    for (Vertex* vertex : trail.path) {
      ++vertex->pins;
      vertex->last_use = clock_;
    }
    return Lease(this, trail.path);
  }

  // The same without pinning, for a request that completes before the tree is used again. Returns whether the path is
  // still there.
  bool touch(const Trail& trail) {
    if (trail.changes != changes_ || trail.path[0] == nullptr) [[unlikely]]
      return false;
    trail.path[kLayers - 1]->last_use = ++clock_;
    return true;
  }

  // Drops the resources of `schedule`. Returns false if leases still hold some.
  bool unload(uint64_t schedule);
  bool holds(uint64_t schedule) const { return tagged_.contains(schedule); }
  // The schedules that have resources, in increasing order.
  std::vector<uint64_t> schedules() const;

  void set_budget(size_t bytes);
  size_t budget() const { return budget_; }
  size_t bytes() const { return bytes_; }
  TreeStatistics statistics() const;

  // Looks up a request's vertex at `layer`, and sets its `tag`. False: there is none. For tests and displays.
  bool find(Layer layer, const ResourceRequest& request, uint64_t& tag) const;
  // Vertices that could be evicted now: not pinned, and neither is anything below them.
  size_t evictable() const;

 private:
  using Key = std::array<uint64_t, 3>;
  using Path = std::array<Vertex*, kLayers>;

  struct Vertex {
    uint64_t last_use = 0;
    uint32_t pins = 0;  // leases
    bool retired = false;
    Layer layer = Layer::Global;
    Key key = {};
    uint64_t tag = 0;
    uint64_t generation = 0;  // of the buffer
    std::shared_ptr<Part> part;
    size_t bytes = 0;  // as counted
    size_t need = 0;   // Range: of the arena
    Vertex* parent = nullptr;
    std::map<Key, std::unique_ptr<Vertex>> children;
  };

  Status descend(const ResourceRequest& request, Path& path, Parts& parts, std::array<Visit, kLayers>& visits);
  Status visit(Layer layer, const ResourceRequest& request, Vertex* parent, const Parts& above, Vertex*& found,
               Visit& visit);
  Result<Vertex*> add(Layer layer, const ResourceRequest& request, Vertex* parent, const Parts& above);
  Result<Vertex*> migrate(Vertex& vertex, const ResourceRequest& request, const Parts& above, Visit& visit);
  Status fit_arena(Path& path, const Parts& parts, Visit& visit);
  Status resize_arena(size_t bytes);
  Vertex* replace(Vertex& vertex, std::shared_ptr<Part> part, uint64_t tag);

  void pin(Vertex& vertex);
  void unpin(Vertex& vertex) {
    assert(vertex.pins > 0);
    if (--vertex.pins == 0 && vertex.retired) [[unlikely]]
      free_retired(vertex);
  }
  void free_retired(Vertex& vertex);
  void detach(Vertex& vertex);
  void retire(std::unique_ptr<Vertex> vertex);
  void count(const Vertex& vertex, bool added);
  void count_need(size_t need, bool added);
  void set_part(Vertex& vertex, std::shared_ptr<Part> part, uint64_t tag);
  void trim();
  static uint64_t age(Vertex& vertex);
  size_t arena_slack() const;
  template <class Visitor>
  void each(Vertex* from, const Visitor& visitor) const;
  static Key key_of(Layer layer, const ResourceRequest& request);

  Builder& builder_;
  size_t budget_;
  size_t bytes_ = 0;
  std::unique_ptr<Vertex> root_;  // null before the first walk
  std::unordered_map<Vertex*, std::unique_ptr<Vertex>> retired_;
  std::unordered_map<uint64_t, uint32_t> tagged_;  // by schedule: vertices, retired ones too
  std::map<size_t, uint32_t> needs_;               // of the arena: how many leaves have each
  uint64_t clock_ = 0;                             // walks and recalls so far
  uint64_t changes_ = 0;
  std::array<Visit, kLayers> visits_ = {};
  TreeStatistics totals_;
};

}  // namespace theseus
