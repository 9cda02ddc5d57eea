// What the data paths need beyond the simulated kernel's system_calls.cc. C++ functions have their mangled names.
#include <linux/sockios.h>
#include <poll.h>
#include <sys/eventfd.h>
#include <sys/ioctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/uio.h>

#include <csignal>
#include <cstring>
#include <map>
#include <span>
#include <thread>

#include "bootstrap/event_loop.h"
#include "drivers/verbs/library.h"
#include "drivers/verbs/port.h"
#include "transport/process_nics.h"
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

// These read the real machine. A NIC's PCI address is its rail.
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

void describe_no_nics() asm("__wrap__ZN7theseus14describe_railsERKSt6vectorINS_15RailDescriptionESaIS1_EE");
void describe_no_nics() {}

Result<std::vector<ProcessNic>> no_nics() asm(
    "__wrap__ZN7theseus12process_nicsERKNSt7__cxx1112basic_stringIcSt11char_traitsIcESaIcEEE");
Result<std::vector<ProcessNic>> no_nics() { return std::vector<ProcessNic>(); }

static ibv_mr* lock_and_register(ibv_pd* domain, void* address, size_t bytes, int access) {
  if (Fabric::get().registered_bytes() + bytes > Fabric::get().lockable_bytes) return emulated::refuse<ibv_mr>(ENOMEM);
  return (ibv_reg_mr)(domain, address, bytes, access);
}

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
  if (std::strcmp(name, "ibv_reg_mr") == 0) return reinterpret_cast<void*>(&lock_and_register);
  return functions.contains(name) ? functions.at(name) : nullptr;
}

int __wrap_getrlimit(int resource, rlimit* limit) {
  if (resource != RLIMIT_MEMLOCK) return __real_getrlimit(resource, limit);
  *limit = {RLIM_INFINITY, RLIM_INFINITY};
  return 0;
}

int __wrap_shutdown(int fd, int) {
  Kernel::get().shut_down(fd);
  return 0;
}

ssize_t __wrap_sendmsg(int fd, const msghdr* message, int) {
  std::string all;
  for (const iovec& part : std::span(message->msg_iov, message->msg_iovlen))
    all.append(static_cast<const char*>(part.iov_base), part.iov_len);
  return Kernel::get().send(fd, all.data(), all.size());
}

ssize_t __wrap_readv(int fd, const iovec* parts, int count) {
  ssize_t total = 0;
  for (const iovec& part : std::span(parts, static_cast<size_t>(count))) {
    if (total > 0 && Kernel::get().at(fd).unread.empty()) break;
    const ssize_t got = Kernel::get().recv(fd, static_cast<char*>(part.iov_base), part.iov_len);
    if (got <= 0) return total > 0 ? total : got;
    total += got;
  }
  return total;
}

int __wrap_ioctl(int fd, unsigned long request, int* value) {
  errno = ENOTTY;
  if (request != SIOCOUTQ || !Kernel::owns(fd)) return -1;
  *value = static_cast<int>(Kernel::get().at(fd).unacknowledged.size());
  return 0;
}

// Only a sender that closes sleeps on its sockets, and briefly.
int __wrap_ppoll(pollfd*, nfds_t, const timespec* time, const sigset_t*) {
  Kernel::get().run(static_cast<double>(time->tv_nsec) / 1e9);
  return 0;
}
int __wrap___ppoll_chk(pollfd* entries, nfds_t count, const timespec* time, const sigset_t* mask, size_t) {
  return __wrap_ppoll(entries, count, time, mask);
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
