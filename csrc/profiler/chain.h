// Runs the site's profiler beside ours, since most releases of NCCL load only one.
//
// Each has its own contexts, handles and event mask. The site's gets only the events that NCCL would raise for its
// mask. Where only it follows an event, NCCL gets its handle unchanged, which then lasts as long as a CUDA graph does.
#pragma once

#include <atomic>
#include <functional>
#include <map>
#include <shared_mutex>
#include <tuple>
#include <utility>

#include "profiler/abi.h"
#include "profiler/handle_pairs.h"

namespace theseus::profiler {

// The part that is the same for all versions of the interface.
class Chain {
 public:
  // Null without a site's profiler. Never destroyed: NCCL's threads may still call while the process ends.
  static inline std::atomic<Chain*> in_use{nullptr};

  // Calls the init of one profiler.
  using Init = std::function<Code(void** context, int* mask)>;
  // Returns the context for NCCL. If the site's init fails, it hears no more of this communicator.
  void* open(uint64_t hash, int* nccl_mask, const Init& own, const Init& site);
  // Returns the two contexts.
  HandlePair close(void* context);
  bool site_is_open();
  // Gives NCCL the masks as they are now.
  void publish();

  struct Route {
    HandlePair contexts;
    HandlePair parents;
    bool to_site = false;
  };
  // `pid`: of the rank that has made the call, for a proxy operation.
  Route route(void* context, uint64_t kind, void* parent, int pid);

  // The handle for NCCL, and back.
  void* join(uint64_t kind, HandlePair handles);
  HandlePair split(void* handle, bool stops = false);

 private:
  // The profilers may write theirs at any time.
  struct Masks {
    int* nccl = nullptr;
    int own = 0;
    int site = 0;
    bool site_listens = false;  // an init that fails may still have set the mask
    std::atomic<int> site_ever{0};

    // Gives NCCL the union, and returns the site's.
    int publish();
  };
  struct Member {
    HandlePair contexts;
    bool has_site = false;
    Masks* masks = nullptr;
  };

  std::shared_mutex mutex_;
  std::map<int*, Masks> masks_;      // by NCCL's; never erased, since a profiler may keep its pointer
  std::map<void*, Member> members_;  // by NCCL's context
  int pid_ = 0;
  // Apart, so that the many steps do not displace the calls.
  HandlePairs calls_{0xa7e5c411};
  HandlePairs proxy_events_{0xa7e5c412};
};

// NCCL's table for one version.
template <int kVersion, class Plugin>
class ChainedPlugin {
 public:
  static const Plugin* table(const Plugin* own, const Plugin* site) {
    static const Plugin both = [&] {
      own_ = own;
      site_ = site;
      Chain::in_use = chain_ = new Chain;
      return Plugin{site->name, init, start, stop, record, finalize};
    }();
    return &both;
  }

 private:
  template <class... Arguments>
  static Code init(void** context, Arguments... arguments) {
    const auto init_of = [&](const Plugin* plugin) {
      return [&, plugin](void** its_context, int* its_mask) {
        std::tuple all{its_context, arguments...};
        std::get<int*>(all) = its_mask;
        return std::apply(plugin->init, all);
      };
    };
    const std::tuple given{arguments...};
    *context = chain_->open(std::get<uint64_t>(given), std::get<int*>(given), init_of(own_), init_of(site_));
    return {};
  }

  // The event is changed in place, because only NCCL and the site's profiler know its size.
  template <class AnyEvent>
  static Code start(void* context, void** handle, const AnyEvent* event) {
    void*& parent = const_cast<AnyEvent*>(event)->parent;
    const int pid = event->kind == kProxyOperation ? event->operation.pid : 0;
    const Chain::Route route = chain_->route(context, event->kind, parent, pid);
    HandlePair made;
    void* const given = std::exchange(parent, route.parents.own);
    (void)own_->start(route.contexts.own, &made.own, event);
    if (uint64_t{event->kind} == kGroupCall && event->group.captured) chain_->publish();  // it has changed our mask
    parent = route.parents.site;
    if (route.to_site) (void)site_->start(route.contexts.site, &made.site, event);
    parent = given;
    *handle = chain_->join(event->kind, made);
    return {};
  }

  template <class... Arguments>
  static Code stop(void* handle, Arguments... arguments) {
    return call_both(&Plugin::stop, chain_->split(handle, /*stops=*/true), arguments...);
  }

  template <class State>
  static Code record(void* handle, int state, const State* details) {
    // A net plugin reports single occurrences without an event.
    if (handle == nullptr && chain_->site_is_open()) return site_->record(nullptr, state, details);
    return call_both(&Plugin::record, chain_->split(handle), state, details);
  }

  static Code finalize(void* context) { return call_both(&Plugin::finalize, chain_->close(context)); }

  template <class Function, class... Arguments>
  static Code call_both(Function Plugin::* function, HandlePair first, Arguments... arguments) {
    if (first.own != nullptr) (void)(own_->*function)(first.own, arguments...);
    return first.site == nullptr ? Code{} : (site_->*function)(first.site, arguments...);
  }

  static inline const Plugin* own_ = nullptr;
  static inline const Plugin* site_ = nullptr;
  static inline Chain* chain_ = nullptr;
};

}  // namespace theseus::profiler
