#include "drivers/verbs/library.h"

#include <dlfcn.h>

#include <string>

#include "drivers/nccl/plugin_library.h"

namespace theseus::verbs {
namespace {

// False also before rdma-core 35, which cannot tell.
bool kernel_copies_registered_pages(void* library) {
  constexpr int kForkUnneeded = 2;  // enum ibv_fork_status
  const auto status = reinterpret_cast<int (*)()>(dlsym(library, "ibv_is_fork_initialized"));
  return status != nullptr && status() == kForkUnneeded;
}

Result<Library> load_library() {
  const std::string named = nccl::setting_of_nccl("NCCL_IBVERBS_LIB");
  void* handle = named.empty() ? nullptr : dlopen(named.c_str(), RTLD_NOW | RTLD_LOCAL);
  if (handle == nullptr) handle = dlopen("libibverbs.so.1", RTLD_NOW | RTLD_LOCAL);
  if (handle == nullptr) {
    return Status::system("libibverbs.so.1 is missing (Debian, Ubuntu: apt-get install ibverbs-providers)");
  }
  Library found;
#define THESEUS_FIND(name, result, arguments)                                       \
  found.name = reinterpret_cast<decltype(found.name)>(dlsym(handle, "ibv_" #name)); \
  if (found.name == nullptr) return Status::system("libibverbs.so.1 has no ibv_" #name ": update rdma-core");
  THESEUS_VERBS_FUNCTIONS(THESEUS_FIND)
#undef THESEUS_FIND
  found.dealloc_pd = reinterpret_cast<decltype(found.dealloc_pd)>(dlsym(handle, "ibv_dealloc_pd"));
  found.reg_mr_iova2 = reinterpret_cast<decltype(found.reg_mr_iova2)>(dlsym(handle, "ibv_reg_mr_iova2"));
  found.reg_dmabuf_mr = reinterpret_cast<decltype(found.reg_dmabuf_mr)>(dlsym(handle, "ibv_reg_dmabuf_mr"));
  found.query_ece = reinterpret_cast<decltype(found.query_ece)>(dlsym(handle, "ibv_query_ece"));
  found.set_ece = reinterpret_cast<decltype(found.set_ece)>(dlsym(handle, "ibv_set_ece"));
  // Kernels before 5.12 would give registered pages to a child. ibv_fork_init() prevents that by leaving them out of
  // the child, which then crashes on them, so it is a last resort. It fails if memory has been registered already.
  found.hides_pages_from_children = !kernel_copies_registered_pages(handle);
  if (found.hides_pages_from_children) (void)found.fork_init();
  return found;
}

}  // namespace

const Result<Library>& library() {
  static const auto& loaded = *new Result<Library>(load_library());
  return loaded;
}

}  // namespace theseus::verbs
