#include "leveller_shim/verbs/real.h"

#include <dlfcn.h>
#include <link.h>

#include <atomic>
#include <cerrno>
#include <cstring>
#include <mutex>
#include <string>
#include <system_error>

#include "base/clock.h"

namespace theseus {
namespace {

// For so long, the pairs that share a peer share one answer.
constexpr uint64_t kResolvedNs = 200'000'000;

int note_path(dl_phdr_info* object, size_t, void* found) {
  const char* const slash = std::strrchr(object->dlpi_name, '/');
  const char* const name = slash == nullptr ? object->dlpi_name : slash + 1;
  if (std::strncmp(name, "libibverbs.so", 13) != 0) return 0;
  *static_cast<std::string*>(found) = object->dlpi_name;
  return 1;
}

template <typename Function>
bool find(void* library, const char* name, Function*& function) {
  function = reinterpret_cast<Function*>(dlsym(library, name));
  return function != nullptr;
}

// The names are the default versions, which are those of the headers.
bool fill(VerbsLibrary& found, void* library) {
  if (!find(library, "ibv_import_device", found.import_device)) {
    found.import_device = [](int) -> ibv_context* { return nullptr; };
  }
  (void)find(library, "ibv_set_ece", found.set_ece);
  (void)find(library, "_ibv_query_gid_ex", found.query_gid_entry);
  return find(library, "ibv_open_device", found.open_device) && find(library, "ibv_close_device", found.close_device) &&
         find(library, "ibv_create_cq", found.create_cq) && find(library, "ibv_destroy_cq", found.destroy_cq) &&
         find(library, "ibv_create_qp", found.create_qp) && find(library, "ibv_destroy_qp", found.destroy_qp) &&
         find(library, "ibv_modify_qp", found.modify_qp) && find(library, "ibv_query_qp", found.query_qp) &&
         find(library, "ibv_query_gid", found.query_gid) && find(library, "ibv_alloc_pd", found.alloc_pd) &&
         find(library, "ibv_dealloc_pd", found.dealloc_pd) && find(library, "ibv_create_ah", found.create_ah) &&
         find(library, "ibv_destroy_ah", found.destroy_ah);
}

}  // namespace

const VerbsLibrary* VerbsLibrary::loaded() {
  static std::atomic<const VerbsLibrary*> known{nullptr};
  if (const VerbsLibrary* const library = known.load(std::memory_order_acquire); library != nullptr) return library;
  static std::mutex mutex;
  const std::lock_guard lock(mutex);
  if (known.load(std::memory_order_relaxed) != nullptr) return known.load(std::memory_order_relaxed);
  std::string path;
  dl_iterate_phdr(note_path, &path);
  // Opened once more and never closed, so that it stays.
  void* const handle = path.empty() ? nullptr : dlopen(path.c_str(), RTLD_LAZY | RTLD_NOLOAD);
  auto* const found = new VerbsLibrary;
  if (handle == nullptr || !fill(*found, handle)) {
    delete found;
    return nullptr;
  }
  known.store(found, std::memory_order_release);
  return found;
}

int RealVerbs::modify_qp(ibv_qp* qp, ibv_qp_attr* attributes, int mask) {
  return library_.modify_qp(qp, attributes, mask);
}

int RealVerbs::query_qp(ibv_qp* qp, ibv_qp_attr* attributes, int mask) {
  ibv_qp_init_attr ignored{};
  return library_.query_qp(qp, attributes, mask, &ignored);
}

int RealVerbs::set_ece(ibv_qp* qp, ibv_ece* options) {
  return library_.set_ece == nullptr ? EOPNOTSUPP : library_.set_ece(qp, options);
}

bool RealVerbs::has_dscp(const ibv_ah_attr& address) {
  ibv_gid_entry own{};
  return address.is_global != 0 && library_.query_gid_entry != nullptr &&
         library_.query_gid_entry(context_, address.port_num, address.grh.sgid_index, &own, 0, sizeof own) == 0 &&
         own.gid_type == IBV_GID_TYPE_ROCE_V2;
}

// The kernel resolves the address of a new address handle, and waits a second for a neighbour that does not answer.
RealVerbs::Resolution RealVerbs::resolve_now(ibv_ah_attr address) const {
  ibv_pd* const domain = library_.alloc_pd(context_);  // the program may free its own meanwhile
  ibv_ah* const handle = domain == nullptr ? nullptr : library_.create_ah(domain, &address);
  if (handle != nullptr) library_.destroy_ah(handle);
  if (domain != nullptr) library_.dealloc_pd(domain);
  return {handle != nullptr ? 0 : ENETUNREACH, now_ns()};
}

int RealVerbs::resolve(const ibv_ah_attr& address) {
  auto& known = resolutions_[{address.port_num, address.grh.sgid_index, std::to_array(address.grh.dgid.raw)}];
  if (known.valid()) {
    if (known.wait_for(std::chrono::seconds(0)) != std::future_status::ready) return EINPROGRESS;
    if (now_ns() - known.get().ended_ns < kResolvedNs) return known.get().error;
  }
  try {
    known = std::async(std::launch::async, [this, address] { return resolve_now(address); });
  } catch (const std::system_error&) {
    return EAGAIN;  // no thread to be had
  }
  return EINPROGRESS;
}

}  // namespace theseus
