// torch's tensors as a process group takes them, and the one result that only torch can build: a sparse sum.
#pragma once

#include <ATen/ATen.h>
#include <ATen/EmptyTensor.h>
#include <c10/core/CPUAllocator.h>

#include <cstring>

#include "bindings/c10d/compat.h"
#include "bindings/c10d/errors.h"

namespace theseus::c10d_adapter {

using Tensors = std::vector<at::Tensor>;
using Views = c10::SmallVector<pg::Tensor, 2>;

inline Views views_of(const Tensors& tensors, const char* call) {
  Views views;
  for (const at::Tensor& tensor : tensors) {
    if (tensor.layout() != at::kStrided)
      refuse(call, ": ", tensor.layout(), " tensors are not supported; convert with to_dense()");
    if (!tensor.is_cpu())
      refuse(call, ": the tensor is on ", tensor.device(), "; the theseus backend takes CPU tensors");
    const size_t needed = at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.element_size(),
                                                           tensor.storage_offset());
    if (tensor.storage().nbytes() < needed) {
      refuse(call, ": a tensor needs ", needed, " bytes, but its storage was freed or shrunk to ",
             tensor.storage().nbytes());
    }
    views.push_back({tensor.data_ptr(),
                     name_of(tensor.scalar_type()),
                     tensor.element_size() * size_t{1},
                     {tensor.sizes().data(), tensor.sizes().size()},
                     {tensor.strides().data(), tensor.strides().size()},
                     tensor.is_conj(),
                     tensor.is_neg()});
  }
  return views;
}

// A tensor over `memory` that is like any other: resizing its storage moves it to ordinary memory.
inline at::Tensor tensor_over(std::shared_ptr<void> memory, int64_t size, const at::TensorOptions& options) {
  using Owner = std::shared_ptr<void>;
  void* const data = memory.get();
  c10::DataPtr owned(
      data, new Owner(std::move(memory)), [](void* owner) { delete static_cast<Owner*>(owner); }, at::kCPU);
  const c10::Storage storage(c10::Storage::use_byte_size_t(), size * options.dtype().itemsize(), std::move(owned),
                             c10::GetCPUAllocator(), /*resizable=*/true);
  return at::empty({0}, options).set_(storage, 0, {size}, {1});
}

// A sparse all-reduce gathers every rank's entries, and each rank adds them up in the same order.
class SparseSum {
 public:
  explicit SparseSum(Tensors tensors) : tensors_(std::move(tensors)) {
    for (const at::Tensor& tensor : tensors_) {
      if (!tensor.is_sparse() || tensor.sizes() != tensors_[0].sizes() || tensor.dtype() != tensors_[0].dtype())
        refuse("all_reduce: the tensors of a sparse sum differ in layout, shape or type");
    }
  }

  // What this rank contributes: its shape, indices and values.
  Tensors parts() const {
    at::Tensor own = tensors_[0].detach();
    for (size_t i = 1; i < tensors_.size(); ++i) own = own + tensors_[i].detach();
    own = own.coalesce();
    return {shape(), own._indices(), own._values()};
  }

  // Writes the sum to the tensors. Returns why it cannot, or nothing.
  std::string write(const pg::Gathered& gathered) const try {
    const c10::InferenceMode mode(tensors_[0].is_inference());
    const at::NoGradGuard no_grad;
    const at::Tensor& model = tensors_[0];
    const at::Tensor own_shape = shape();
    const at::IntArrayRef entry = model.sizes().slice(model.sparse_dim());
    Tensors indices;
    Tensors values;
    for (size_t rank = 0; rank < gathered.size(); ++rank) {
      if (!at::equal(tensor_of(gathered[rank][0], at::kLong), own_shape)) {
        return c10::str("mismatched calls: the sparse tensor of rank ", rank, " differs from this rank's (shape ",
                        model.sizes(), ", ", model.dtype(), ") in shape, type or number of sparse dimensions");
      }
      const at::Tensor flat_indices = tensor_of(gathered[rank][1], at::kLong);
      const at::Tensor flat_values = tensor_of(gathered[rank][2], model.scalar_type());
      const int64_t entries = model.sparse_dim() > 0
                                  ? flat_indices.numel() / model.sparse_dim()
                                  : flat_values.numel() / std::max<int64_t>(1, c10::multiply_integers(entry));
      std::vector<int64_t> sizes = entry.vec();
      sizes.insert(sizes.begin(), entries);
      indices.push_back(flat_indices.view({model.sparse_dim(), entries}));
      values.push_back(flat_values.view(sizes));
    }
    const at::Tensor sum =
        at::_sparse_coo_tensor_unsafe(at::cat(indices, 1), at::cat(values), model.sizes(), model.options()).coalesce();
    for (const at::Tensor& tensor : tensors_) tensor.copy_(sum);
    return {};
  } catch (const c10::Error& error) {
    return error.what_without_backtrace();
  }

 private:
  at::Tensor shape() const {
    std::vector<int64_t> numbers = tensors_[0].sizes().vec();
    numbers.push_back(tensors_[0].sparse_dim());
    numbers.push_back(static_cast<int64_t>(tensors_[0].scalar_type()));
    return at::tensor(numbers);
  }

  // A copy, since the bytes need not be aligned.
  static at::Tensor tensor_of(std::span<const std::byte> bytes, at::ScalarType type) {
    at::Tensor tensor = at::empty({static_cast<int64_t>(bytes.size() / c10::elementSize(type))}, type);
    if (tensor.numel() > 0) std::memcpy(tensor.data_ptr(), bytes.data(), tensor.nbytes());
    return tensor;
  }

  Tensors tensors_;
};

}  // namespace theseus::c10d_adapter
