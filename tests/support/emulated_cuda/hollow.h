// With the option `hollow`, a kernel on large floating-point tensors is priced but not computed.
// Its results are zeros in pages that nothing touches, so models of any size run in seconds.
#pragma once
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/empty_strided.h>
#include <c10/core/CPUAllocator.h>
#include <sys/mman.h>

#include <map>
#include <mutex>
#include <sstream>

#include "prices.h"
#include "state.h"

namespace hollow {
using at::Tensor;
using c10::IValue;

constexpr int64_t MIN_VALUES = 1 << 14;

inline bool is_large(const Tensor& tensor) {
  return state.is_hollow && tensor.is_floating_point() && tensor.numel() >= MIN_VALUES;
}

inline at::Storage zeros(size_t num_bytes) {
  if (num_bytes < MIN_VALUES) {
    at::Storage small({}, num_bytes, c10::GetCPUAllocator());
    if (num_bytes) memset(small.mutable_data(), 0, num_bytes);
    return small;
  }
  using Mapping = std::pair<void*, size_t>;
  int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
  void* data = mmap(nullptr, num_bytes, PROT_READ | PROT_WRITE, flags, -1, 0);
  TORCH_CHECK(data != MAP_FAILED, "The host has no address space for ", num_bytes, " bytes.");
  auto release = [](void* context) {
    std::unique_ptr<Mapping> mapping(static_cast<Mapping*>(context));
    munmap(mapping->first, mapping->second);
  };
  at::DataPtr pointer(data, new Mapping(data, num_bytes), release, at::kCPU);
  return at::Storage({}, num_bytes, std::move(pointer), c10::GetCPUAllocator(), true);
}

inline IValue on_meta(const IValue& value, std::ostream& key) {
  if (value.isTensor() && value.toTensor().defined()) {
    const Tensor& tensor = value.toTensor();
    key << tensor.sizes() << tensor.strides() << tensor.scalar_type() << tensor.is_cpu();
    if (tensor.is_cpu()) return value;  // a scalar or an index
    return at::empty_strided(tensor.sizes(), tensor.strides(), tensor.options().device(at::kMeta));
  }
  if (value.isTensorList() || value.isOptionalTensorList()) {
    auto list = value.toList().copy();
    for (size_t i = 0; i < list.size(); i++) list.set(i, on_meta(list.get(i), key));
    return list;
  }
  if (!value.isGenerator()) key << value << ",";
  return value.isDevice() ? IValue(at::Device(at::kMeta)) : value;
}

// Convolutions keep channels last, which their kernels for meta tensors do not always do.
inline void keep_channels_last(prices::Values arguments, std::vector<IValue>& results) {
  constexpr auto LAST = at::MemoryFormat::ChannelsLast;
  bool is_last = false;
  for (const IValue& each : arguments)
    prices::each_tensor(each, [&](const Tensor& t) { is_last |= t.suggest_memory_format() == LAST; });
  for (IValue& each : results)
    if (is_last && each.isTensor() && each.toTensor().defined() && each.toTensor().dim() == 4)
      each = each.toTensor().contiguous(LAST);
}

// Returns meta tensors for the results, or nothing if they depend on values or are no numbers.
inline std::vector<IValue> shapes(const c10::OperatorHandle& op, prices::Values arguments) {
  static auto& known = *new std::map<std::string, std::vector<IValue>>;
  static auto& mutex = *new std::mutex;
  std::ostringstream key;
  key << op.operator_name();
  std::vector<IValue> stack;
  for (const IValue& each : arguments) stack.push_back(on_meta(each, key));
  if (std::lock_guard lock(mutex); known.count(key.str())) return known[key.str()];
  try {
    op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::Meta), &stack);
    if (op.schema().name().starts_with("aten::convolution")) keep_channels_last(arguments, stack);
  } catch (const std::exception&) {
    stack.clear();
  }
  bool is_number = false;
  for (const IValue& each : stack)
    prices::each_tensor(each, [&](const Tensor& t) { is_number |= t.is_floating_point(); });
  if (!is_number) stack.clear();
  std::lock_guard lock(mutex);
  return known[key.str()] = stack;
}

// Returns the results of a kernel that need not run. They are arguments, or meta tensors.
inline std::optional<std::vector<IValue>> results(const c10::OperatorHandle& op,
                                                  prices::Values arguments) {
  if (!state.is_hollow || op.schema().name() == "aten::resize_") return {};
  bool has_large = false, is_resized = false;
  std::vector<IValue> written;
  for (size_t i = 0; i < arguments.size(); i++) {
    const auto& declared = op.schema().arguments()[i];
    if (declared.alias_info() && declared.alias_info()->isWrite()) written.push_back(arguments[i]);
    prices::each_tensor(arguments[i], [&](const Tensor& tensor) {
      has_large |= is_large(tensor);
      is_resized |= declared.is_out() && !(tensor.numel() && tensor.is_floating_point());
    });
  }
  if (!has_large || is_resized) return {};
  if (op.schema().returns().empty()) return std::vector<IValue>();
  if (op.schema().returns()[0].alias_info()) return written;
  auto found = shapes(op, arguments);
  return found.empty() ? std::nullopt : std::optional(found);
}
}  // namespace hollow
