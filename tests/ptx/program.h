// Modules of PTX, linked by the names of their symbols. A module is read when one of its symbols is first needed, and a
// function is decoded at its first call, because a library such as NCCL has over 100 MB of PTX.
#pragma once

#include <atomic>
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <string_view>
#include <vector>

namespace ptx {

struct Code;
struct Declaration;
struct Module;

// Prints the text and aborts, as a GPU ends a kernel and its context.
[[noreturn]] void trap(const std::string& why);

// A parameter, or a variable of a function's frame.
struct Slot {
  std::string_view name;
  uint32_t offset = 0;
  uint32_t bytes = 0;
};

struct Symbol {
  enum class Kind : uint8_t { Kernel, Function, Global, Shared };
  Kind kind = Kind::Function;
  std::string_view name;
  Module* module = nullptr;
  std::string_view text;  // the declaration; empty where another module has it

  std::vector<Slot> parameters;  // a function's result is the first
  uint32_t parameter_bytes = 0;
  std::string_view body;
  std::atomic<const Code*> code{nullptr};

  bool placed = false;
  uint64_t address = 0;
};

struct Module {
  std::string text;
  std::map<std::string_view, Symbol> symbols;
};

// Thread-safe. Kernels may run until the process ends, so a program is never destroyed.
class Program {
 public:
  // Shared memory has the static variables of all modules below this address, and a launch's dynamic bytes from it on.
  static constexpr uint32_t kDynamicShared = 256 << 10;

  static Program& of_text(std::string text);
  // The folder's file `index` has a line "SYMBOL FILE" for each kernel, and for each symbol that modules share.
  static Program& of_folder(const std::string& folder);

  // Null if there is none of that name.
  Symbol* kernel(const std::string& name);
  const Code& code_of(Symbol& function);
  // Whether registers start with a pattern that exposes a read before a write. NCCL's functions have too many.
  bool poisons_registers() const { return folder_.empty(); }
  uint32_t static_shared_bytes() const { return static_shared_.load(std::memory_order_relaxed); }

  // For the decoder, which runs under the lock. A function's address is that of its Symbol. Throws Unknown.
  uint64_t address_of(Module& user, std::string_view name);
  uint32_t place_shared(const Declaration& variable);

 private:
  Program() = default;
  Symbol* exported(std::string_view name);
  void place(Symbol& variable);

  std::mutex mutex_;
  std::string folder_;
  std::map<std::string, std::string, std::less<>> files_;  // by symbol
  std::map<std::string, Module> modules_;                  // by file
  std::deque<std::vector<uint64_t>> globals_;
  std::atomic<uint32_t> static_shared_{0};
};

}  // namespace ptx
