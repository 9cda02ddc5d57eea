// What the RDMA data paths need beyond the simulated kernel's system_calls.cc. C++ functions have their mangled names.
#include <sys/eventfd.h>
#include <sys/resource.h>

#include <csignal>
#include <cstring>
#include <map>
#include <thread>

#include "bootstrap/event_loop.h"
#include "drivers/verbs/library.h"
#include "drivers/verbs/port.h"
#include "unit/rdma_paths/world.h"

namespace theseus::simulated {

// The service shares the watch thread's loop, since there is only one thread.
Result<EventLoop*> start_real_loop() asm("__real__ZN7theseus9EventLoop5startEv");
Result<EventLoop*> start_loop() asm("__wrap__ZN7theseus9EventLoop5startEv");
Result<EventLoop*> start_loop() { return Kernel::get().watch_thread ? &World::server().loop() : start_real_loop(); }

// The only other threads give commands to a NIC's firmware. Each runs in one go, when that would have answered.
void start_thread(std::thread*, std::unique_ptr<std::thread::_State> state) asm(
    "__wrap__ZNSt6thread15_M_start_threadESt10unique_ptrINS_6_StateESt14default_deleteIS1_EEPFvvE");
void start_thread(std::thread*, std::unique_ptr<std::thread::_State> state) {
  Kernel::get().after(Fabric::get().firmware_seconds, [body = std::shared_ptr(std::move(state))] { body->_M_run(); });
}
void detach_thread() asm("__wrap__ZNSt6thread6detachEv");
void detach_thread() {}

static const Nic& nic_of(const verbs::Port& port) {
  return static_cast<Nic&>(emulated::device_of(reinterpret_cast<ibv_context*>(port.context())));
}

// These three read the real machine. A NIC's PCI address is its rail.
std::string pci_folder(const verbs::Port& port) asm("__wrap__ZNK7theseus5verbs4Port10pci_folderB5cxx11Ev");
std::string pci_folder(const verbs::Port& port) { return std::to_string(nic_of(port).rail); }

verbs::PciDistance distance_to(const verbs::Port& port, const std::string& address) asm(
    "__wrap__ZNK7theseus5verbs4Port11distance_toERKNSt7__cxx1112basic_stringIcSt11char_traitsIcESaIcEEE");
verbs::PciDistance distance_to(const verbs::Port& port, const std::string& address) {
  const Nic& own = nic_of(port);
  const bool is_near = Fabric::get().are_near(own, Fabric::get().nic(own.host, std::stoi(address)));
  return is_near ? verbs::PciDistance::Pix : verbs::PciDistance::Sys;
}

void describe_no_rails() asm("__wrap__ZN7theseus21describe_rails_in_useEiRKSt6vectorINS_4PeerESaIS1_EE");
void describe_no_rails() {}

// NOLINTBEGIN(bugprone-reserved-identifier, cert-dcl37-c, cert-dcl51-cpp, readability-identifier-naming)
extern "C" {

int __real_getrlimit(int resource, rlimit* limit);

void* __wrap_dlopen(const char* name, int) {
  return name != nullptr && std::strcmp(name, "libibverbs.so.1") == 0 ? &Fabric::get() : nullptr;
}

void* __wrap_dlsym(void*, const char* name) {
#define THESEUS_OFFER(function, ...) {"ibv_" #function, reinterpret_cast<void*>(&ibv_##function)},
  const std::map<std::string, void*> functions = {THESEUS_VERBS_FUNCTIONS(THESEUS_OFFER) THESEUS_OFFER(dealloc_pd)
                                                      THESEUS_OFFER(reg_dmabuf_mr) THESEUS_OFFER(query_ece)
                                                          THESEUS_OFFER(set_ece) THESEUS_OFFER(is_fork_initialized)};
#undef THESEUS_OFFER
  return functions.contains(name) ? functions.at(name) : nullptr;
}

int __wrap_getrlimit(int resource, rlimit* limit) {
  if (resource != RLIMIT_MEMLOCK) return __real_getrlimit(resource, limit);
  *limit = {RLIM_INFINITY, RLIM_INFINITY};
  return 0;
}

// Its caller spins on a completion queue.
int __wrap_sched_yield() {
  const uint64_t now = Kernel::get().now();
  Kernel::get().spin_until(std::clamp(Fabric::get().due(), now + 1, now + 1'000'000));
  return 0;
}

// The one thread keeps its name and its signals, and nobody sleeps on a backend's descriptor.
int __wrap_pthread_sigmask(int, const sigset_t*, sigset_t*) { return 0; }
int __wrap_pthread_setname_np(pthread_t, const char*) { return 0; }
int __wrap_eventfd_write(int, eventfd_t) { return 0; }

}  // extern "C"
// NOLINTEND(bugprone-reserved-identifier, cert-dcl37-c, cert-dcl51-cpp, readability-identifier-naming)

}  // namespace theseus::simulated
