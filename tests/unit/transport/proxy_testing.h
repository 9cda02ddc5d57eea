// A thread in the place of a kernel, at the other side of a proxy's memory.
#pragma once

#include <atomic>
#include <cstring>
#include <string>
#include <thread>

#include "drivers/cuda/emu/emu.h"
#include "kernels/ll.cuh"
#include "transport/gpu/proxy.h"

namespace theseus::proxy_test {

inline cuda::Driver& emulator() {
  static cuda::Emulator& instance = *new cuda::Emulator(cuda::EmulatorOptions{});
  return instance;
}

// A kernel's side of a link; false: it was told to leave.
class Kernel {
 public:
  Kernel(const device::Link& link, const std::atomic<bool>& abort) : link_(link), abort_(abort) {}

  bool send(const std::string& bytes, uint32_t tag) {
    const uint64_t number = ++link_.messages;
    while (__atomic_load_n(link_.taken, __ATOMIC_ACQUIRE) + link_.slot_count < number) {
      if (!wait()) return false;
    }
    std::memcpy(slot(number), bytes.data(), bytes.size());
    __atomic_store_n(word(number), device::posted_word(number, tag, static_cast<uint32_t>(bytes.size())),
                     __ATOMIC_RELEASE);
    return true;
  }
  bool recv(std::string& bytes, uint32_t& tag) {
    const uint64_t number = ++link_.messages;
    uint64_t posted = 0;
    while ((posted = __atomic_load_n(word(number), __ATOMIC_ACQUIRE)) >> 48 != (number & 0xffff)) {
      if (!wait()) return false;
    }
    bytes.assign(reinterpret_cast<const char*>(slot(number)), static_cast<uint32_t>(posted));
    tag = static_cast<uint32_t>(posted >> 32) & 0xffff;
    __atomic_store_n(link_.taken, number, __ATOMIC_RELEASE);
    return true;
  }

  // The same in lines. The header goes first, as it does in a kernel.
  bool send_lines(const std::string& bytes, uint32_t tag) {
    const uint64_t number = ++link_.messages;
    while (__atomic_load_n(link_.taken, __ATOMIC_ACQUIRE) + link_.slot_count < number) {
      if (!wait()) return false;
    }
    const auto flag = static_cast<uint32_t>(number);
    device::send_line(lines(number), flag, {{static_cast<uint32_t>(bytes.size()), tag}});
    for (size_t at = 0; at < bytes.size(); at += device::kLineData) {
      device::LinePack pack{};
      bytes.copy(reinterpret_cast<char*>(pack.word), device::kLineData, at);
      device::send_line(lines(number) + 1 + at / device::kLineData, flag, pack);
    }
    return true;
  }
  void recv_lines(std::string& bytes, uint32_t& tag) {
    const uint64_t number = ++link_.messages;
    const auto line = [&](size_t index) {
      for (;; std::this_thread::yield()) {
        const auto [low, high] = device::load_line(lines(number) + index);
        if (low >> 32 == number && high >> 32 == number)
          return device::LinePack{{static_cast<uint32_t>(low), static_cast<uint32_t>(high)}};
      }
    };
    tag = line(0).word[1];
    bytes.clear();
    while (bytes.size() < line(0).word[0]) {
      const device::LinePack pack = line(1 + bytes.size() / device::kLineData);
      bytes.append(reinterpret_cast<const char*>(pack.word), device::kLineData);
    }
    bytes.resize(line(0).word[0]);
    __atomic_store_n(link_.taken, number, __ATOMIC_RELEASE);
  }

 private:
  device::Line* lines(uint64_t number) const {
    return reinterpret_cast<device::Line*>(link_.lines) + (number - 1) % link_.slot_count * link_.line_count;
  }
  bool wait() const {
    std::this_thread::yield();
    return !abort_.load(std::memory_order_relaxed);
  }
  uint8_t* slot(uint64_t number) const { return link_.slots + (number - 1) % link_.slot_count * link_.slot_bytes; }
  device::U64* word(uint64_t number) const { return link_.posted + (number - 1) % link_.slot_count; }

  device::Link link_;
  const std::atomic<bool>& abort_;
};

}  // namespace theseus::proxy_test
