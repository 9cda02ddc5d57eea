#include "process_group/job.h"

#include <new>

namespace theseus::pg {
namespace {

size_t total_bytes(std::span<const Tensor> tensors) {
  size_t bytes = 0;
  for (const Tensor& tensor : tensors) bytes += bytes_of(tensor);
  return bytes;
}

}  // namespace

Status Job::run(Communicator& communicator) {
  read_values();
  if (first_.has_value()) THESEUS_TRY(communicator.submit(*first_));
  for (const Step& step : steps_) THESEUS_TRY(step(communicator));
  copy_results();
  return {};
}

void Job::read_values(const std::function<bool(const Extent&)>& is_pending) {
  std::erase_if(reads_, [&](const Read& read) {
    if (is_pending != nullptr && is_pending(read.extent)) return false;
    read.source.read_into(read.target);
    return true;
  });
}

void Job::copy_results() const {
  for (const Copy& copy : copies_) copy.target.write_from(copy.source);
}

void Job::add(const CollectiveCall& call) {
  if (!first_.has_value() && steps_.empty()) {
    first_ = call;
  } else {
    add([call](Communicator& communicator) { return communicator.submit(call); });
  }
}

std::byte* Job::allocate(size_t bytes) {
  auto* memory = static_cast<std::byte*>(::operator new(bytes, std::nothrow));
  if (memory == nullptr) status_ = Status::system("out of memory for a copy of " + std::to_string(bytes) + " bytes");
  memory_.emplace_back(memory);
  return memory;
}

std::byte* Job::readable(const Tensor& tensor) {
  return is_plain(tensor) ? static_cast<std::byte*>(tensor.data) : flattened({&tensor, 1});
}

std::byte* Job::flattened(std::span<const Tensor> tensors) {
  std::byte* const memory = allocate(total_bytes(tensors));
  if (memory == nullptr) return nullptr;
  std::byte* at = memory;
  for (const Tensor& tensor : tensors) {
    reads_.push_back({Layout(tensor), extent_of(tensor), at});
    at += bytes_of(tensor);
  }
  return memory;
}

std::byte* Job::writable(const Tensor& tensor, bool with_value) {
  if (is_plain(tensor)) return static_cast<std::byte*>(tensor.data);
  std::byte* const memory = with_value ? flattened({&tensor, 1}) : allocate(bytes_of(tensor));
  write_at_end(tensor, memory);
  return memory;
}

std::byte* Job::scattered(std::span<const Tensor> tensors) {
  std::byte* const memory = allocate(total_bytes(tensors));
  if (memory == nullptr) return nullptr;
  const std::byte* at = memory;
  for (const Tensor& tensor : tensors) {
    write_at_end(tensor, at);
    at += bytes_of(tensor);
  }
  return memory;
}

void Job::write_at_end(const Tensor& tensor, const std::byte* contiguous) {
  copies_.push_back({Layout(tensor), contiguous});
}

}  // namespace theseus::pg
