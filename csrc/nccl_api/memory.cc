// Memory allocation and registration. On host memory, registering speeds up nothing (ncclMemAlloc's memory is shared
// already), so a registration is only recorded, to validate its handle later. On GPUs it lets peers read in place.
#include "nccl_api/memory.h"

#include <cstdint>
#include <memory>
#include <mutex>
#include <string>
#include <unordered_map>

#include "drivers/cuda/real/program_gpus.h"
#include "engines/device_driver.h"
#include "nccl_api/api.h"
#include "nccl_api/errors.h"
#include "nccl_api/fallback/fallback.h"
#include "nccl_api/fallback/forward.h"
#include "nccl_api/fallback/real_handles.h"
#include "nccl_api/groups.h"
#include "nccl_api/handles.h"
#include "transport/host_ranges.h"

namespace theseus::nccl_api {
namespace {

enum class Kind { Buffer, Window };

struct Registration {
  Kind kind;
  ncclComm_t comm;
  void* pointer;
  bool lent = false;     // Communicator::register_buffer() has taken it
  bool on_host = false;  // it is among the HostRanges
  void* real = nullptr;  // the real NCCL's handle for the same buffer
};

// Only a matter of speed, so a refusal is no error.
void* register_in_real_nccl(const Communicator& communicator, void* buffer, size_t bytes) {
  void* const real_comm = real_comm_of_collectives(communicator);
  if (real_comm == nullptr || !communicator.follows_buffers() || !cuda::ProgramsGpus::get().hold(buffer))
    return nullptr;
  void* handle = nullptr;
  return nccl::call(*nccl::Library::get(), "ncclCommRegister", real_comm, buffer, bytes, &handle).ok() ? handle
                                                                                                       : nullptr;
}

void withdraw(Communicator& communicator, const Registration& registration) {
  if (registration.lent) communicator.deregister_buffer(registration.pointer);
  if (void* const real_comm = real_comm_of_collectives(communicator);
      real_comm != nullptr && registration.real != nullptr) {
    (void)nccl::call(*nccl::Library::get(), "ncclCommDeregister", real_comm, registration.real);
  }
}

// Handles are numbers that equal no address and are never reused, so a stale one is refused, not dereferenced.
struct Registrations {
  std::mutex mutex;
  std::unordered_map<uintptr_t, Registration> entries;
  uintptr_t last = 0;

  // Returns `handle`, which is the real NCCL's, or else a new one.
  void* add(Registration registration, size_t bytes, void* handle = nullptr) {
    if (Communicator* const communicator = nccl_api::find(registration.comm); communicator != nullptr) {
      registration.lent = communicator->register_buffer(registration.pointer, bytes);
      if (registration.kind == Kind::Buffer)
        registration.real = register_in_real_nccl(*communicator, registration.pointer, bytes);
    }
    registration.on_host = !cuda::ProgramsGpus::get().hold(registration.pointer);
    if (registration.on_host) HostRanges::add(registration.pointer, bytes);
    const std::lock_guard lock(mutex);
    if (handle == nullptr) handle = reinterpret_cast<void*>(++last);
    entries[reinterpret_cast<uintptr_t>(handle)] = registration;
    return handle;
  }

  // The registered pointer, or null where `handle` is not one of `kind` and `comm`.
  void* find(Kind kind, ncclComm_t comm, void* handle) {
    const std::lock_guard lock(mutex);
    const auto found = entries.find(reinterpret_cast<uintptr_t>(handle));
    const bool match = found != entries.end() && found->second.kind == kind && found->second.comm == comm;
    return match ? found->second.pointer : nullptr;
  }

  bool remove(Kind kind, ncclComm_t comm, void* handle) {
    if (find(kind, comm, handle) == nullptr) return false;
    std::unique_lock lock(mutex);
    const auto entry = entries.extract(reinterpret_cast<uintptr_t>(handle));
    lock.unlock();
    if (entry && entry.mapped().on_host) HostRanges::remove(entry.mapped().pointer);
    Communicator* const communicator = nccl_api::find(comm);
    if (entry && communicator != nullptr) withdraw(*communicator, entry.mapped());
    return !entry.empty();
  }
};

Registrations& registrations() {
  static Registrations* const all =
      new Registrations;  // never destroyed: threads may still call while the process ends
  return *all;
}

constexpr int kWindowFlags =
    NCCL_WIN_COLL_SYMMETRIC | NCCL_WIN_STRICT_ORDERING | NCCL_WIN_GIN_ONLY | NCCL_WIN_CFT_COUNTED;

ncclResult_t check_buffer(const char* function, const void* buffer, size_t size) {
  if (buffer == nullptr) return invalid_argument(function, "buff is NULL");
  if (size == 0) return invalid_argument(function, "size is 0");
  return ncclSuccess;
}

// On GPUs the real NCCL makes the window, if all ranks have it; otherwise it is only recorded, as on the host.
ncclResult_t register_with_real_nccl(ncclComm_t comm, Communicator* communicator, void* buff, size_t size,
                                     ncclWindow_t* win, int winFlags) {
  constexpr const char* kFunction = "ncclCommWindowRegister";
  const auto remember = [comm, buff, size, win] {
    *win = static_cast<ncclWindow_t>(registrations().add({Kind::Window, comm, buff}, size));
    return Status();
  };
  // Collectives gain from a window too, so a separate communicator of theirs gets one of its own.
  const auto of_collectives = std::make_shared<ncclWindow_t>();
  const auto run = [=](const RealNccl& nccl, ncclComm_t real_comm) {
    if (nccl.ncclCommWindowRegister == nullptr) return lacks(nccl, kFunction);
    const auto add = [&](ncclComm_t to, ncclWindow_t* made) {
      return unless_in_progress(
          real_status(nccl, kFunction, nccl.ncclCommWindowRegister(to, buff, size, made, winFlags)));
    };
    THESEUS_TRY(add(real_comm, win));
    const ncclComm_t other = real_comm_of_collectives(*communicator);
    if (other != real_comm) (void)add(other, of_collectives.get());  // only a matter of speed
    return Status();
  };
  // NCCL returns neither a window nor an error for memory that it cannot register.
  const auto after = [comm, communicator, buff, size, win, of_collectives] {
    if (*win == nullptr) return;
    RealHandles::all().add_window(*win, communicator, *of_collectives);
    registrations().add({Kind::Window, comm, buff}, size, *win);
  };
  return submit_fallback(
      communicator, {.function = kFunction, .all_ranks_call = true, .run = run, .after = after, .without = remember});
}

ncclResult_t deregister_from_real_nccl(ncclComm_t comm, Communicator* communicator, ncclWindow_t win) {
  constexpr const char* kFunction = "ncclCommWindowDeregister";
  const auto run = [communicator, win](const RealNccl& nccl, ncclComm_t real_comm) {
    if (const ncclWindow_t other = RealHandles::all().window_of_collectives(win); other != nullptr) {
      THESEUS_TRY(
          real_status(nccl, kFunction, nccl.ncclCommWindowDeregister(real_comm_of_collectives(*communicator), other)));
    }
    return real_status(nccl, kFunction, nccl.ncclCommWindowDeregister(real_comm, win));
  };
  const auto after = [comm, win] {
    RealHandles::all().remove_window(win);
    registrations().remove(Kind::Window, comm, win);
  };
  return submit_fallback(communicator, {.function = kFunction, .run = run, .after = after});
}

}  // namespace

void forget_registrations(ncclComm_t comm) {
  Registrations& all = registrations();
  const std::lock_guard lock(all.mutex);
  std::erase_if(all.entries, [comm](const auto& entry) {
    const Registration& registration = entry.second;
    if (registration.comm == comm && registration.on_host) HostRanges::remove(registration.pointer);
    return registration.comm == comm;
  });
}

ncclResult_t ncclMemAlloc(void** ptr, size_t size) noexcept {
  if (ptr == nullptr) return invalid_argument("ncclMemAlloc", "ptr is NULL");
  *ptr = nullptr;
  if (size == 0) return ncclSuccess;
  // The real NCCL's windows need memory from its own allocator, which works for this library as well.
  const Result<cuda::Driver*> driver = allocating_driver();
  if (const RealNccl* real = driver.ok() && *driver != nullptr ? real_nccl_of_gpus() : nullptr;
      real != nullptr && real->ncclMemAlloc != nullptr) {
    const Status status = real_status(*real, "ncclMemAlloc", real->ncclMemAlloc(ptr, size));
    if (status.ok()) RealHandles::all().add_memory(*ptr);
    return report(status);
  }
  const Result<void*> memory = mem_alloc(size);
  if (!memory.ok()) return fail(memory.status());
  *ptr = memory.value();
  return ncclSuccess;
}

ncclResult_t ncclMemFree(void* ptr) noexcept {
  if (ptr == nullptr) return ncclSuccess;
  if (!RealHandles::all().take_memory(ptr)) return report(mem_free(ptr));
  return report(real_status(*real_nccl(), "ncclMemFree", real_nccl()->ncclMemFree(ptr)));
}

ncclResult_t ncclCommRegister(const ncclComm_t comm, void* buff, size_t size, void** handle) noexcept {
  constexpr const char* kFunction = "ncclCommRegister";
  if (find(comm) == nullptr) return refuse_handle(kFunction, comm);
  if (handle == nullptr) return invalid_argument(kFunction, "handle is NULL");
  *handle = nullptr;
  if (size == 0) return ncclSuccess;
  if (const ncclResult_t checked = check_buffer(kFunction, buff, size); checked != ncclSuccess) return checked;
  *handle = registrations().add({Kind::Buffer, comm, buff}, size);
  return ncclSuccess;
}

ncclResult_t ncclCommDeregister(const ncclComm_t comm, void* handle) noexcept {
  constexpr const char* kFunction = "ncclCommDeregister";
  if (find(comm) == nullptr) return refuse_handle(kFunction, comm);
  if (handle == nullptr || registrations().remove(Kind::Buffer, comm, handle)) return ncclSuccess;
  return invalid_argument(kFunction, "handle is not a registration of this communicator");
}

ncclResult_t ncclCommWindowRegister(ncclComm_t comm, void* buff, size_t size, ncclWindow_t* win,
                                    int winFlags) noexcept {
  constexpr const char* kFunction = "ncclCommWindowRegister";
  if (find(comm) == nullptr) return refuse_handle(kFunction, comm);
  if (win == nullptr) return invalid_argument(kFunction, "win is NULL");
  *win = nullptr;
  if (const ncclResult_t checked = check_buffer(kFunction, buff, size); checked != ncclSuccess) return checked;
  const bool nccl_checks = find(comm)->on_gpu() && real_comm_of(*find(comm)) != nullptr;
  if (!nccl_checks && (winFlags & ~kWindowFlags) != 0) {
    return invalid_argument(kFunction,
                            "winFlags " + std::to_string(winFlags) + " has unknown bits: 1, 2, 4 and 8 are known");
  }
  if (!nccl_checks && reinterpret_cast<uintptr_t>(buff) % NCCL_WIN_REQUIRED_ALIGNMENT != 0) {
    return invalid_argument(kFunction, "buff must be aligned to " + std::to_string(NCCL_WIN_REQUIRED_ALIGNMENT) +
                                           " bytes, as memory from ncclMemAlloc is");
  }
  if (Communicator* communicator = find(comm); communicator->on_gpu()) {
    return note_group_error(register_with_real_nccl(comm, communicator, buff, size, win, winFlags));
  }
  *win = static_cast<ncclWindow_t>(registrations().add({Kind::Window, comm, buff}, size));
  return ncclSuccess;
}

ncclResult_t ncclCommWindowDeregister(ncclComm_t comm, ncclWindow_t win) noexcept {
  constexpr const char* kFunction = "ncclCommWindowDeregister";
  Communicator* communicator = find(comm);
  if (communicator == nullptr) return refuse_handle(kFunction, comm);
  if (win != nullptr && RealHandles::all().owner(win) == communicator) {
    return deregister_from_real_nccl(comm, communicator, win);
  }
  if (win == nullptr || registrations().remove(Kind::Window, comm, win)) return ncclSuccess;
  return invalid_argument(kFunction, "win is not a window of this communicator");
}

ncclResult_t ncclWinGetUserPtr(ncclComm_t comm, ncclWindow_t win, void** outUserPtr) noexcept {
  constexpr const char* kFunction = "ncclWinGetUserPtr";
  const Communicator* communicator = find(comm);
  if (communicator == nullptr) return refuse_handle(kFunction, comm);
  if (outUserPtr == nullptr) return invalid_argument(kFunction, "outUserPtr is NULL");
  // Where NCCL has no windows, it gives NULL for each, and takes that back.
  if (win == nullptr ? real_comm_of(*communicator) != nullptr : RealHandles::all().owner(win) == communicator) {
    const RealNccl& nccl = *real_nccl();
    if (nccl.ncclWinGetUserPtr == nullptr) return fail(lacks(nccl, kFunction));
    return report(real_status(nccl, kFunction, nccl.ncclWinGetUserPtr(real_comm_of(*communicator), win, outUserPtr)));
  }
  *outUserPtr = registrations().find(Kind::Window, comm, win);
  if (*outUserPtr != nullptr) return ncclSuccess;
  return invalid_argument(kFunction, "win is not a window of this communicator");
}

}  // namespace theseus::nccl_api
