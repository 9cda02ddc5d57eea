#include "net_check/sums.h"

namespace theseus::net_check {

Status Sums::draw(size_t bytes) {
  if (stream_ == nullptr) {
    const Result<cuda::Stream> made = driver_.create_stream(device_);
    if (!made.ok()) return made.status();
    stream_ = *made;
  }
  if (bytes > capacity_) {
    const Result<void*> memory = driver_.allocate(device_, 2 * bytes);
    if (!memory.ok()) return memory.status();
    input_ = *memory;
    output_ = static_cast<char*>(*memory) + bytes;
    capacity_ = bytes;
  }
  bytes_ = bytes;
  std::vector<float> values(bytes / sizeof(float));
  for (float& value : values) value = static_cast<float>(random_());
  return copy(input_, values.data(), bytes);
}

Result<double> Sums::sum(RealComm& comm) {
  THESEUS_TRY(driver_.fill(device_, output_, 0, bytes_, stream_));
  THESEUS_TRY(driver_.synchronize(device_, stream_));
  const uint64_t began = now_ns();
  THESEUS_TRY(reduce(comm, input_, bytes_, RedOp::Sum));
  return 1e-9 * static_cast<double>(now_ns() - began);
}

Result<std::vector<uint32_t>> Sums::result() {
  std::vector<uint32_t> bits(bytes_ / sizeof(uint32_t));
  THESEUS_TRY(copy(bits.data(), output_, bytes_));
  return bits;
}

Result<double> Sums::largest(RealComm& comm, double value) {
  auto number = static_cast<float>(value);
  THESEUS_TRY(copy(output_, &number, sizeof number));
  THESEUS_TRY(reduce(comm, output_, sizeof number, RedOp::Max));
  THESEUS_TRY(copy(&number, output_, sizeof number));
  return double{number};
}

Status Sums::copy(void* to, const void* from, size_t bytes) {
  THESEUS_TRY(driver_.copy(device_, to, from, bytes, stream_));
  return driver_.synchronize(device_, stream_);
}

Status Sums::reduce(RealComm& comm, const void* input, size_t bytes, RedOp op) {
  ResolvedOp resolved;
  resolved.announced = op;
  THESEUS_TRY(comm.submit(
      {.send = input, .recv = output_, .count = bytes / sizeof(float), .type = DataType::Float32, .stream = stream_},
      resolved));
  return driver_.synchronize(device_, stream_);
}

}  // namespace theseus::net_check
