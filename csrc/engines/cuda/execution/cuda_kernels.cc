#include "engines/cuda/execution/cuda_kernels.h"

#include <algorithm>
#include <chrono>
#include <mutex>
#include <thread>
#include <utility>

#include "base/clock.h"
#include "base/log.h"
#include "base/notice.h"
#include "base/os/exit.h"
#include "base/os/hanging_disk.h"
#include "base/os/thread.h"
#include "drivers/cuda/device_activity.h"

namespace theseus {
namespace {

void warn_of_missing_kernel(const std::string& name, const Status& why) {
  THESEUS_WARN("no kernel for %s, which keeps using the interpreting one: %s", name.c_str(), why.message().c_str());
}

bool drains_soon(cuda::Driver& driver, int device, cuda::Stream stream) {
  constexpr double kPatienceSeconds = 1;
  for (const Deadline deadline = Deadline::after(kPatienceSeconds); !deadline.expired();) {
    const Result<bool> done = driver.query(device, stream);
    if (!done.ok() || *done) return done.ok();
    std::this_thread::sleep_for(std::chrono::microseconds(100));
  }
  return false;
}

}  // namespace

std::string key_of(const KernelText& text, const std::string& compiler) {
  std::string key = compiler;
  const auto add = [&key](const std::string& part) {
    key += '\n' + std::to_string(part.size()) + '\n';
    key += part;
  };
  add(text.kernel);
  add(text.text);
  for (const auto& [name, header] : text.headers) {
    add(name);
    add(header);
  }
  for (const std::string& option : text.options) add(option);
  return key;
}

cuda::KernelSource source_of(const KernelText& text) {
  cuda::KernelSource source;
  source.name = text.name;
  source.text = text.text;
  for (const auto& [name, header] : text.headers) source.headers.push_back({name, header});
  source.options = text.options;
  return source;
}

CudaKernels& CudaKernels::of(cuda::Driver& driver, const cuda::DeviceInfo& device) {
  static std::mutex& mutex = *new std::mutex;
  static auto& all = *new std::map<std::pair<cuda::Driver*, int>, CudaKernels*>;
  const std::lock_guard lock(mutex);
  CudaKernels*& kernels = all[{&driver, device.ordinal}];
  if (kernels == nullptr) kernels = new CudaKernels(driver, device, KernelFiles::of_settings());
  return *kernels;
}

CudaKernels::~CudaKernels() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  changed_.notify_all();
  if (thread_.joinable()) thread_.join();
}

Result<const CudaKernel*> CudaKernels::interpreter() { return take("interpreter", interpreter_text); }

Result<const CudaKernel*> CudaKernels::division() { return take("division", division_text); }

Result<const CudaKernel*> CudaKernels::transfer() {
  return take("transfer", [] { return transfer_text(); });
}

// One caller compiles the kernel, and the others wait for it.
Result<const CudaKernel*> CudaKernels::take(const std::string& name, const std::function<KernelText()>& text) {
  std::shared_ptr<Entry> entry;
  {
    const std::lock_guard lock(mutex_);
    std::shared_ptr<Entry>& known = entries_[name];
    if (known == nullptr) known = std::make_shared<Entry>();
    entry = known;
  }
  const std::lock_guard lock(entry->mutex);
  if (!entry->done) {
    const KernelText source = text();
    const Result<cuda::KernelImage> image = image_of(source);
    entry->status = image.ok() ? load(source, *image, entry->kernel) : image.status();
    entry->done = true;
  }
  if (!entry->status.ok()) return entry->status;
  return &entry->kernel;
}

Result<cuda::KernelImage> CudaKernels::image_of(const KernelText& text) {
  Result<cuda::KernelCompiler*> compiler = driver_.compiler();
  if (!compiler.ok()) return compiler.status();
  const std::string key = key_of(text, (*compiler)->identity(device_));
  const auto read = unless_disk_hangs([files = files_, key] { return files.load(key); });
  if (const std::optional<std::string> known = read.value_or(std::nullopt); known.has_value()) {
    return cuda::KernelImage(known->begin(), known->end());
  }
  Result<cuda::KernelImage> image = (*compiler)->compile(source_of(text), device_);
  if (!image.ok()) return image;
  compiled_.fetch_add(1, std::memory_order_relaxed);
  const auto store = [files = files_, key, bytes = std::string(image->begin(), image->end())] {
    return files.store(key, bytes);
  };
  const Status hangs = Status::system(files_.folder() + " does not answer");
  const Status stored = read.has_value() ? unless_disk_hangs(store).value_or(hangs) : hangs;
  if (!stored.ok()) {
    static std::once_flag warned;
    std::call_once(warned, warn_user,
                   stored.message() +
                       "; every process compiles its kernels anew, until THESEUS_KERNEL_CACHE names a folder that it "
                       "can write (off silences this)");
  }
  return image;
}

Status CudaKernels::load(const KernelText& text, const cuda::KernelImage& image, CudaKernel& kernel) {
  const int device = device_.ordinal;
  Result<cuda::Module> module = driver_.load(device, image);
  if (!module.ok()) return module.status();
  Result<cuda::Function> function = driver_.function(device, *module, text.kernel);
  if (!function.ok()) return function.status();
  Result<cuda::FunctionInfo> info = driver_.function_info(device, *function);
  if (!info.ok()) return info.status();
  kernel.function = *function;
  kernel.shared_bytes = text.shared_bytes;
  const int most = std::min(info->max_threads > 0 ? info->max_threads : device_.max_threads, device_.max_threads);
  kernel.threads = std::min(text.threads, static_cast<uint32_t>(std::max(most, 1)));
  if (kernel.threads > 32) kernel.threads = kernel.threads / 32 * 32;
  if (text.shared_bytes > 0) {
    THESEUS_TRY(driver_.set_dynamic_shared(device, *function, static_cast<int>(text.shared_bytes)));
  }
  Result<int> blocks = driver_.occupancy(device, *function, static_cast<int>(kernel.threads), kernel.shared_bytes);
  if (!blocks.ok()) return blocks.status();
  kernel.resident = static_cast<uint32_t>(*blocks) * static_cast<uint32_t>(device_.multiprocessors);
  return {};
}

std::shared_ptr<const CudaKernels::Generated> CudaKernels::generate(const std::string& name,
                                                                    std::function<KernelText()> text) {
  const std::lock_guard lock(mutex_);
  std::shared_ptr<Generated>& known = generated_[name];
  if (known != nullptr) return known;
  known = std::make_shared<Generated>();
  jobs_.push_back({known, std::move(text), name});
  if (!thread_.joinable()) thread_ = std::thread([this] { work(); });
  changed_.notify_all();
  return known;
}

void CudaKernels::settle() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [this] { return jobs_.empty() && !busy_; });
  lock.unlock();
  cuda::DeviceActivity::of(driver_, device_.ordinal).run_if_idle([this] { load_all(); });
}

void CudaKernels::compile(const Job& job) {
  const ExitDelay delay;
  if (!delay.granted()) return;
  KernelText text = job.text();
  Result<cuda::KernelImage> image = image_of(text);
  if (!image.ok()) return warn_of_missing_kernel(job.name, image.status());
  const std::lock_guard lock(mutex_);
  compiled_jobs_.push_back({job, std::move(text), std::move(*image)});
  has_compiled_.store(true, std::memory_order_relaxed);
}

// A load waits for the stream without a limit, and the program may be holding that until this call has returned. So the
// wait comes first, where it can be given up.
void CudaKernels::try_loading(cuda::Stream stream) {
  constexpr uint64_t kPauseAfterHoldNs = 60'000'000'000;
  constexpr uint64_t kPauseNs = 5'000'000;
  const uint64_t now = now_ns();
  if (now < next_try_ns_.load(std::memory_order_relaxed)) return;
  next_try_ns_.store(now + kPauseNs, std::memory_order_relaxed);
  cuda::DeviceActivity::of(driver_, device_.ordinal).run_if_idle([&] {
    if (drains_soon(driver_, device_.ordinal, stream)) {
      load_all();
    } else {
      next_try_ns_.store(now + kPauseAfterHoldNs, std::memory_order_relaxed);
    }
  });
}

void CudaKernels::load_all() {
  std::unique_lock lock(mutex_);
  const std::deque<Compiled> all = std::exchange(compiled_jobs_, {});
  has_compiled_.store(false, std::memory_order_relaxed);
  lock.unlock();
  for (const auto& [job, text, image] : all) {
    if (const Status status = load(text, image, job.target->loaded_); !status.ok()) {
      warn_of_missing_kernel(job.name, status);
      continue;
    }
    job.target->kernel_.store(&job.target->loaded_, std::memory_order_release);
    loaded_.fetch_add(1, std::memory_order_relaxed);
  }
}

void CudaKernels::work() {
  become_library_thread("theseus-kernels");
  std::unique_lock lock(mutex_);
  for (;;) {
    changed_.wait(lock, [this] { return stopping_ || !jobs_.empty(); });
    if (stopping_) return;
    const Job job = std::move(jobs_.front());
    jobs_.pop_front();
    busy_ = true;
    lock.unlock();
    compile(job);
    lock.lock();
    busy_ = false;
    changed_.notify_all();
  }
}

}  // namespace theseus
