// The modelled duration of kernels and copies. README.md gives the source of each price.
#pragma once
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>

#include <set>

#include "state.h"

namespace prices {
using at::Tensor;
using Values = c10::ArrayRef<c10::IValue>;

constexpr int64_t LAUNCH_NS = 10'000, VIEW_NS = 2'000, WAKE_NS = 5'000;  // of the host
constexpr int64_t KERNEL_NS = 2'000;  // that a kernel or a copy takes besides its work
constexpr int64_t STAGING_BYTES_PER_NS = 10;  // of the host's copy from pageable memory

template <class F>
void each_tensor(const c10::IValue& value, const F& function) {
  if (value.isTensor() && value.toTensor().defined()) function(value.toTensor());
  if (value.isList())
    for (const auto& each : value.toListRef()) each_tensor(each, function);
}

// An expanded tensor is read only once.
inline int64_t touched_bytes(const c10::IValue& value) {
  int64_t total = 0;
  each_tensor(value, [&](const Tensor& tensor) {
    int64_t num_bytes = tensor.is_cuda() ? tensor.itemsize() : 0;
    for (int64_t i = 0; i < tensor.dim(); i++) num_bytes *= tensor.stride(i) ? tensor.size(i) : 1;
    total += num_bytes;
  });
  return total;
}

inline int64_t moved_bytes(const std::string& name, const c10::FunctionSchema& schema,
                           Values arguments, Values results) {
  static const std::set<std::string> GATHERS = {"index", "index_select", "gather", "take"};
  static const std::set<std::string> SPARSE_IN_FIRST = {
      "index_put_", "_index_put_impl_", "index_add_", "index_copy_", "scatter_", "scatter_add_",
      "nll_loss_forward"};
  static const std::set<std::string> FILLS = {"fill_", "zero_", "_foreach_zero_", "_foreach_copy_"};
  int64_t total = 0;
  for (size_t i = 0; i < results.size(); i++)
    if (!schema.returns()[i].alias_info()) total += touched_bytes(results[i]);
  if (GATHERS.count(name)) total *= 2;
  for (size_t i = GATHERS.count(name) || SPARSE_IN_FIRST.count(name); i < arguments.size(); i++) {
    const auto& declared = schema.arguments()[i];
    bool is_written = declared.alias_info() && declared.alias_info()->isWrite();
    if (name == "nll_loss_backward" && declared.name() == "self") continue;  // only its shape
    if (name.starts_with("_fused_") && declared.name() == "grads") is_written = false;
    bool is_updated = is_written && !declared.is_out() && !FILLS.count(name);
    total += (1 + is_updated) * touched_bytes(arguments[i]);
  }
  return total;
}

struct Work {
  double num_operations = 0;
  at::ScalarType dtype = at::kFloat;
  int64_t transposed_bytes = 0;
};

inline Work product(const Tensor& left, const Tensor& right) {
  return {2.0 * left.numel() * right.size(-1), left.scalar_type()};
}

// Tensor cores need channels last, so cuDNN transposes other tensors before and after them.
inline Work convolution(const Tensor& input, const Tensor& weight, const Tensor& output,
                        bool is_transposed, int num_passes) {
  double per_value = 2.0 * weight.numel() / weight.size(0);
  Work work{num_passes * per_value * (is_transposed ? input : output).numel(), input.scalar_type()};
  bool is_last = input.suggest_memory_format() != at::MemoryFormat::Contiguous ||
                 weight.suggest_memory_format() != at::MemoryFormat::Contiguous;
  if (input.itemsize() == 2 && !is_last)
    work.transposed_bytes = 2 * num_passes * (input.nbytes() + weight.nbytes() + output.nbytes());
  return work;
}

// The forward pass has two products and the backward pass five. A causal kernel skips half.
inline Work attention(const Tensor& query, const Tensor& key, bool is_causal, int num_products) {
  return {num_products * (is_causal ? 1.0 : 2.0) * query.numel() * key.size(-2),
          query.scalar_type()};
}

inline Work packed_attention(const Tensor& query, const Tensor& starts, bool is_causal,
                             int num_products) {
  auto* start = static_cast<const int32_t*>(starts.const_data_ptr());
  double num_pairs = 0;
  for (int64_t i = 1; i < starts.numel(); i++) num_pairs += std::pow(start[i] - start[i - 1], 2);
  return {num_products * (is_causal ? 1 : 2) * num_pairs * query.size(1) * query.size(2),
          query.scalar_type()};
}

// Only products count operations, because all other kernels are bound by memory.
inline Work work_of(const std::string& name, Values in, Values results) {
  auto at = [&](int i) { return in[i].toTensor(); };
  if (name == "mm" || name == "bmm") return product(at(0), at(1));
  if (name == "addmm" || name == "addmm_" || name == "baddbmm" || name == "baddbmm_")
    return product(at(1), at(2));
  if (name == "convolution")
    return convolution(at(0), at(1), results[0].toTensor(), in[6].toBool(), 1);
  if (name == "convolution_backward") {
    auto is_needed = in[10].toBoolList();
    return convolution(at(1), at(2), at(0), in[7].toBool(), is_needed.get(0) + is_needed.get(1));
  }
  if (name == "_scaled_dot_product_flash_attention_for_cpu")
    return attention(at(0), at(1), in[4].toBool(), 2);
  if (name == "_scaled_dot_product_flash_attention_for_cpu_backward")
    return attention(at(1), at(2), in[7].toBool(), 5);
  if (name == "_flash_attention_forward") return packed_attention(at(0), at(3), in[8].toBool(), 2);
  if (name == "_flash_attention_backward")
    return packed_attention(at(1), at(6), in[11].toBool(), 5);
  return {};
}

inline int64_t kernel_ns(const Work& work, int64_t num_bytes) {
  bool has_tensor_cores = work.dtype == at::kHalf || (work.dtype == at::kBFloat16 && state.major > 7);
  double compute_ns =
      work.num_operations / (has_tensor_cores ? state.float16_per_ns : state.float32_per_ns);
  int64_t memory_ns = num_bytes / state.memory_bytes_per_ns;
  int64_t transposing_ns = work.transposed_bytes / state.memory_bytes_per_ns;
  return KERNEL_NS + std::max<int64_t>(compute_ns, memory_ns) + transposing_ns;
}

inline int64_t transfer_ns(int64_t num_bytes) {
  return KERNEL_NS + 1000 * num_bytes / state.link_bytes_per_us;
}
}  // namespace prices
