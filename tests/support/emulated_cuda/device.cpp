// Gives a CPU build of PyTorch a device named cuda, whose tensors live in main memory.
// Each CPU kernel is registered for CUDA too, in a wrapper that checks devices and counts.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/DeviceGuard.h>
#include <torch/library.h>

#include <deque>
#include <map>
#include <mutex>
#include <set>

using namespace at;
using c10::IValue;
using c10::OperatorHandle;
using std::optional;
using torch::jit::Stack;

// `State` in startup/emulated_device.py has the same fields in the same order.
struct State {
  std::atomic<int64_t> launches, waits, to_host_bytes, to_device_bytes;
  std::atomic<int64_t> allocated_bytes, peak_bytes, reserved_bytes, peak_reserved_bytes;
  std::atomic<int64_t> total_bytes, num_devices, lacks_float64, is_forked, has_failed;
};
extern "C" {
State state;
void (*on_wait)() = nullptr;
}
static thread_local DeviceIndex current_index = 0;

static Device with_index(Device device) {
  TORCH_CHECK(device.index() < state.num_devices, "CUDA error: invalid device ordinal");
  return device.has_index() ? device : Device(kCUDA, current_index);
}

static void check_alive() {
  TORCH_CHECK(!state.has_failed, "CUDA error: device-side assert triggered");
}

static void check_dtype(ScalarType dtype) {
  TORCH_CHECK_TYPE(!state.lacks_float64 || dtype != kDouble, "This device lacks float64.");
}

// ---- Memory

static void check_room(int64_t num_bytes) {
  TORCH_CHECK(!state.is_forked, "Cannot re-initialize CUDA in forked subprocess");
  TORCH_CHECK_WITH(OutOfMemoryError, state.allocated_bytes + num_bytes <= state.total_bytes,
                   "CUDA out of memory. Tried to allocate ", num_bytes >> 20, " MiB, with ",
                   state.allocated_bytes >> 20, " of ", state.total_bytes >> 20, " MiB in use.");
}

// Counts host memory as device memory until the returned pointer is freed.
static DataPtr adopt(Storage host, Device device) {
  struct Block {
    Storage host;
    int64_t num_bytes;
  };
  int64_t num_bytes = host.nbytes();
  check_room(num_bytes);
  int64_t now = state.allocated_bytes += num_bytes;
  for (auto* most : {&state.peak_bytes, &state.reserved_bytes, &state.peak_reserved_bytes})
    if (*most < now) *most = now;
  auto release = [](void* block) {
    state.allocated_bytes -= static_cast<Block*>(block)->num_bytes;
    delete static_cast<Block*>(block);
  };
  return DataPtr(host.mutable_data(), new Block{host, num_bytes}, release, device);
}

static struct : Allocator {
  DataPtr allocate(size_t num_bytes) override {
    check_room(num_bytes);
    return adopt(Storage({}, num_bytes, c10::GetCPUAllocator()), Device(kCUDA, current_index));
  }
  void copy_data(void* to, const void* from, size_t n) const override { memcpy(to, from, n); }
} device_allocator;

// These are never destroyed, because tensors can outlive the library's static objects.
static auto& pinned_mutex = *new std::mutex;
static auto& pinned_sizes = *new std::map<const char*, size_t>;

static struct : Allocator {
  DataPtr allocate(size_t num_bytes) override {
    auto* block = new DataPtr(c10::GetCPUAllocator()->allocate(num_bytes + 1));
    auto release = [](void* context) {
      std::unique_ptr<DataPtr> block(static_cast<DataPtr*>(context));
      std::lock_guard lock(pinned_mutex);
      pinned_sizes.erase(static_cast<char*>(block->get()));
    };
    std::lock_guard lock(pinned_mutex);
    pinned_sizes[static_cast<char*>(block->get())] = num_bytes + 1;
    return DataPtr(block->get(), block, release, kCPU);
  }
  void copy_data(void* to, const void* from, size_t n) const override { memcpy(to, from, n); }
} pinned_allocator;

static bool is_pinned_address(const void* data) {
  auto* address = static_cast<const char*>(data);
  std::lock_guard lock(pinned_mutex);
  auto block = pinned_sizes.upper_bound(address);
  if (block == pinned_sizes.begin()) return false;
  --block;
  return address < block->first + block->second;
}

static Tensor tensor_over(Storage storage, DispatchKey key, const Tensor& like) {
  auto keys = DispatchKeySet(key);
  Tensor tensor = at::detail::make_tensor<TensorImpl>(std::move(storage), keys, like.dtype());
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(),
                                                      like.storage_offset());
  tensor._set_conj(like.is_conj());
  tensor._set_neg(like.is_neg());
  return tensor;
}

// Returns a CPU tensor that shares the memory of `tensor`, and has no autograd history.
static Tensor on_host(const Tensor& tensor) {
  const Storage& own = tensor.storage();
  auto release = [](void* storage) { delete static_cast<Storage*>(storage); };
  DataPtr shared(own.mutable_data(), new Storage(own), release, kCPU);
  Storage storage({}, own.nbytes(), std::move(shared), c10::GetCPUAllocator(), true);
  return tensor_over(std::move(storage), DispatchKey::CPU, tensor);
}

static Tensor on_device(const Tensor& tensor, Device device) {
  check_dtype(tensor.scalar_type());
  const Storage& host = tensor.storage();
  Storage storage({}, host.nbytes(), adopt(host, device), &device_allocator, true);
  return tensor_over(std::move(storage), DispatchKey::CUDA, tensor);
}

static Tensor make_empty(IntArrayRef size, optional<ScalarType> type, optional<Layout>,
                         optional<Device> device, optional<bool>, optional<MemoryFormat> format) {
  DeviceGuard guard(with_index(*device));
  auto dtype = c10::dtype_or_default(type);
  check_dtype(dtype);
  auto keys = DispatchKeySet(DispatchKey::CUDA);
  return at::detail::empty_generic(size, &device_allocator, keys, dtype, format);
}

static Tensor make_strided(IntArrayRef size, IntArrayRef stride, optional<ScalarType> type,
                           optional<Layout>, optional<Device> device, optional<bool>) {
  DeviceGuard guard(with_index(*device));
  auto dtype = c10::dtype_or_default(type);
  check_dtype(dtype);
  auto keys = DispatchKeySet(DispatchKey::CUDA);
  return at::detail::empty_strided_generic(size, stride, &device_allocator, keys, dtype);
}

// ---- Copies
// An asynchronous copy ends as late as CUDA allows, which is at the next wait. Until then, its
// target on the host holds garbage, and its source on the host must not change.

struct PendingCopy {
  Tensor pinned, values;
  bool is_to_host;
};
static auto& copies_mutex = *new std::recursive_mutex;
static auto& pending_copies = *new std::deque<PendingCopy>;
static std::atomic<int64_t> num_started_copies = 0, num_finished_copies = 0;

struct WithoutHooks {
  AutoDispatchBelowADInplaceOrView below_autograd;
  c10::impl::ExcludeDispatchKeyGuard no_autocast{c10::autocast_dispatch_keyset};
};

static bool is_unchanged(const PendingCopy& copy) {
  Tensor now = copy.pinned.contiguous();
  return !memcmp(now.const_data_ptr(), copy.values.const_data_ptr(), now.nbytes());
}

static void finish_copies(int64_t up_to) {
  std::vector<PendingCopy> finished;  // Freeing them may need the GIL, so it follows the unlock.
  c10::InferenceMode may_write_any_tensor;
  std::lock_guard lock(copies_mutex);
  while (num_finished_copies < up_to) {
    auto& copy = finished.emplace_back(std::move(pending_copies.front()));
    pending_copies.pop_front();
    num_finished_copies++;
    if (copy.is_to_host) copy.pinned.copy_(copy.values);
    TORCH_CHECK(copy.is_to_host || is_unchanged(copy),
                "Pinned memory changed while an asynchronous copy was reading it. "
                "Wait for the copy before you reuse the buffer.");
  }
}

static void wait_for_device(int64_t num_copies = num_started_copies) {
  state.waits++;
  if (on_wait) on_wait();
  finish_copies(num_copies);
}

static void start_copy(const Tensor& pinned, bool is_to_host) {
  Tensor values = pinned.clone(MemoryFormat::Contiguous);
  if (is_to_host && pinned.is_non_overlapping_and_dense() && pinned.scalar_type() != kBool)
    memset(pinned.mutable_data_ptr(), 0xff, pinned.nbytes());  // NaN, or -1
  std::lock_guard lock(copies_mutex);
  pending_copies.push_back({pinned, values, is_to_host});
  num_started_copies++;
}

static bool has_pending_copy(const Tensor& host, bool is_to_host) {
  std::lock_guard lock(copies_mutex);
  for (auto& copy : pending_copies)
    if (copy.is_to_host == is_to_host && copy.pinned.storage().data() == host.storage().data())
      return true;
  return false;
}

static Tensor& copy_into(Tensor& to, const Tensor& from, bool non_blocking) {
  check_alive();
  WithoutHooks plain;
  const Tensor& host = to.is_cuda() ? from : to;
  bool is_transfer = to.is_cuda() != from.is_cuda() && to.numel();
  bool is_async = is_transfer && non_blocking && is_pinned_address(host.storage().data());
  if (to.is_cuda() && from.is_cuda()) state.launches++;
  if (is_transfer) (to.is_cuda() ? state.to_device_bytes : state.to_host_bytes) += to.nbytes();
  // CUDA stages pageable memory on its way to the device, but blocks on the way back.
  if (is_transfer && !is_async && !(non_blocking && to.is_cuda())) wait_for_device();
  // A stream runs its copies in order, so a buffer may go to the host and back without a wait.
  if (is_async && has_pending_copy(host, to.is_cuda())) finish_copies(num_started_copies);
  on_host(to).copy_(from.has_storage() && !from._is_zerotensor() ? on_host(from) : from);
  if (is_async) start_copy(on_host(host), !to.is_cuda());
  return to;
}

// ---- Random numbers

struct DeviceGenerator : c10::GeneratorImpl {
  static constexpr uint64_t SALT = 0x5eed;  // A GPU draws other numbers than the CPU.
  Generator host = at::detail::createCPUGenerator();

  DeviceGenerator() : GeneratorImpl(Device(kCUDA, 0), DispatchKeySet(DispatchKey::CUDA)) {}
  void set_current_seed(uint64_t seed) override { host.set_current_seed(seed ^ SALT); }
  uint64_t current_seed() const override { return host.current_seed() ^ SALT; }
  void set_offset(uint64_t) override {}
  uint64_t get_offset() const override { return 0; }
  uint64_t seed() override { return host.seed(); }
  void set_state(const TensorImpl& to) override { host.unsafeGetGeneratorImpl()->set_state(to); }
  c10::intrusive_ptr<TensorImpl> get_state() const override {
    return host.unsafeGetGeneratorImpl()->get_state();
  }
  GeneratorImpl* clone_impl() const override {
    auto* clone = new DeviceGenerator;
    clone->host = host.clone();
    return clone;
  }
};

static Generator& default_generator() {
  static auto* generator = new Generator(make_generator<DeviceGenerator>());
  return *generator;
}

// ---- Kernels

// The results of these operators, or their shapes, must reach the host.
static const std::set<std::string> WAITING = {
    "_local_scalar_dense", "equal", "nonzero", "masked_select", "_unique2", "_unique",
    "unique_dim", "unique_consecutive", "bincount", "repeat_interleave"};
static const std::set<std::string> PRODUCTS = {"mm", "addmm", "bmm", "baddbmm"};
using Aliases = std::vector<std::pair<Tensor, Tensor>>;  // on the device, and on the host

template <class F>
static IValue map_tensors(const IValue& value, F function) {
  if (value.isTensor()) return value.toTensor().defined() ? function(value.toTensor()) : value;
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); i++) list.set(i, map_tensors(list.get(i), function));
  return list;
}

static void run_on_cpu(const OperatorHandle& op, Stack* stack) {
  op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);
}

// Returns the device of the arguments, and another one if they are mixed.
static auto find_devices(const OperatorHandle& op, const IValue* arguments) {
  optional<Device> device, other;
  for (const auto& declared : op.schema().arguments()) {
    bool is_index = arguments->isOptionalTensorList();
    bool is_written = declared.alias_info() && declared.alias_info()->isWrite();
    map_tensors(*arguments++, [&](const Tensor& tensor) {
      if (is_index && (tensor.is_cpu() || tensor.scalar_type() == kBool)) wait_for_device();
      if (tensor.is_cuda() && (!device || device == tensor.device())) device = tensor.device();
      else if (tensor.is_cuda() || (!is_index && (tensor.dim() || is_written)))
        other = tensor.device();
      return tensor;
    });
  }
  return std::pair(device, other);
}

static Aliases move_to_host(const OperatorHandle& op, IValue* arguments, optional<Device>& device) {
  Aliases aliases;
  for (const auto& declared : op.schema().arguments()) {
    IValue& value = *arguments++;
    if (value.isDevice()) {
      device = with_index(value.toDevice());
      value = Device(kCPU);
    }
    if (declared.name() == "generator") {
      Generator generator = value.isNone() ? default_generator() : value.toGenerator();
      TORCH_CHECK(generator.device().is_cuda(),
                  "Expected a 'cuda' device type for generator but found 'cpu'");
      value = generator.get<DeviceGenerator>()->host;
    }
    value = map_tensors(value, [&](const Tensor& tensor) {
      if (!tensor.is_cuda()) return tensor;
      if (aliases.size() < 16)  // Searching the long lists of `_foreach` would be quadratic.
        for (auto& [own, host] : aliases)
          if (own.is_same(tensor)) return host;
      return aliases.emplace_back(tensor, on_host(tensor)).second;
    });
  }
  return aliases;
}

// A GPU accumulates 16-bit products in float32. Many CPUs also compute far faster that way.
static void run_product(const OperatorHandle& op, Stack* stack, size_t first) {
  std::set<ScalarType> dtypes;
  for (size_t i = first; i < stack->size(); i++)
    if ((*stack)[i].isTensor()) dtypes.insert((*stack)[i].toTensor().scalar_type());
  ScalarType dtype = *dtypes.begin();
  if (dtypes.size() > 1 || (dtype != kHalf && dtype != kBFloat16)) return run_on_cpu(op, stack);
  for (size_t i = first; i < stack->size(); i++)
    (*stack)[i] = map_tensors((*stack)[i], [](const Tensor& tensor) { return tensor.to(kFloat); });
  run_on_cpu(op, stack);
  stack->back() = stack->back().toTensor().to(dtype);
}

static void run_checked(const OperatorHandle& op, const std::string& name, Stack* stack) {
  WithoutHooks plain;
  check_alive();
  try {
    if (PRODUCTS.count(name) && op.schema().overload_name().empty())
      run_product(op, stack, stack->size() - op.schema().arguments().size());
    else
      run_on_cpu(op, stack);
  } catch (const c10::IndexError& error) {  // After such an index, CUDA fails for good.
    state.has_failed = error.msg().starts_with("index out of range in self") ||
                       error.msg().find("is out of bounds") != std::string::npos;
    check_alive();
    throw;
  }
}

static void adopt_resized_outputs(const Aliases& aliases) {
  for (auto& [own, host] : aliases) {
    if (host.storage().data() != own.storage().data()) {
      own.storage().set_data_ptr_noswap(adopt(host.storage(), own.device()));
      own.storage().set_nbytes(host.storage().nbytes());
    }
    if (host.sizes() != own.sizes() || host.strides() != own.strides())
      own.unsafeGetTensorImpl()->set_sizes_and_strides(host.sizes(), host.strides(),
                                                       host.storage_offset());
  }
}

static void launch(const OperatorHandle& op, Stack* stack) {
  const std::string name = op.schema().name().substr(strlen("aten::"));
  const size_t first = stack->size() - op.schema().arguments().size();
  auto [device, other] = find_devices(op, stack->data() + first);
  if (other && name.starts_with("_foreach")) return run_on_cpu(op, stack);  // tensor by tensor
  TORCH_CHECK(!other || !device, "Expected all tensors to be on the same device, but found ",
              *device, " and ", *other, " in ", name);
  Aliases aliases = move_to_host(op, stack->data() + first, device);
  if (name != "_local_scalar_dense" && name != "resize_") state.launches++;
  if (WAITING.count(name)) wait_for_device();
  run_checked(op, name, stack);
  adopt_resized_outputs(aliases);
  Device target = device.value_or(Device(kCUDA, current_index));
  for (size_t i = first; i < stack->size(); i++)
    (*stack)[i] = map_tensors((*stack)[i], [&](const Tensor& result) {
      for (auto& [own, host] : aliases)
        if (host.is_same(result)) return own;
      return on_device(result, target);
    });
}

// ---- Registration

// All streams are one. An event holds the number of copies that were started before it.
struct Guard : c10::impl::NoOpDeviceGuardImpl<kCUDA> {
  Device getDevice() const override { return Device(kCUDA, current_index); }
  void setDevice(Device device) const override { current_index = with_index(device).index(); }
  void uncheckedSetDevice(Device device) const noexcept override { current_index = device.index(); }
  Device exchangeDevice(Device device) const override {
    Device before = getDevice();
    setDevice(device);
    return before;
  }
  DeviceIndex deviceCount() const noexcept override { return state.num_devices; }

  Stream getStream(Device device) const noexcept override {
    return Stream(Stream::DEFAULT, device.has_index() ? device : getDevice());
  }
  Stream getDefaultStream(Device device) const override { return getStream(device); }
  Stream getNewStream(Device device, int) const override { return getStream(device); }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getStream(device); }
  Stream exchangeStream(Stream stream) const noexcept override { return stream; }
  void synchronizeStream(const Stream&) const override { wait_for_device(); }
  void synchronizeDevice(const DeviceIndex) const override { wait_for_device(); }

  void record(void** event, const Stream&, const DeviceIndex, const c10::EventFlag) const override {
    *event = reinterpret_cast<void*>(num_started_copies + 1);
  }
  void block(void*, const Stream&) const override {}
  bool queryEvent(void* event) const override {
    finish_copies(reinterpret_cast<int64_t>(event) - 1);
    return true;
  }
  void synchronizeEvent(void* event) const override {
    wait_for_device(reinterpret_cast<int64_t>(event) - 1);
  }
  double elapsedTime(void*, void*, const DeviceIndex) const override { return 1.0; }
};
C10_REGISTER_GUARD_IMPL(CUDA, Guard);

namespace at {
struct CUDAHooks : CUDAHooksInterface {
  CUDAHooks(CUDAHooksArgs) {}
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return state.num_devices > 0; }
  bool hasCUDA() const override { return isAvailable(); }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  DeviceIndex deviceCount() const override { return state.num_devices; }
  DeviceIndex getCurrentDevice() const override { return current_index; }
  bool isPinnedPtr(const void* data) const override { return is_pinned_address(data); }
  Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }
  Allocator* getCUDADeviceAllocator() const override { return &device_allocator; }
  const Generator& getDefaultGenerator(DeviceIndex) const override { return default_generator(); }
  Generator getNewGenerator(DeviceIndex) const override {
    static bool is_first = true;  // emulated_device.py asks for the default generator first.
    return std::exchange(is_first, false) ? default_generator() : make_generator<DeviceGenerator>();
  }
};
REGISTER_CUDA_HOOKS(CUDAHooks)
}  // namespace at

extern "C" void register_kernels() {
  using torch::CppFunction;
  c10::SetAllocator(kCUDA, &device_allocator);
  auto& library =
      *new torch::Library(torch::Library::IMPL, "aten", DispatchKey::CUDA, __FILE__, __LINE__);
  library.impl("empty.memory_format", make_empty).impl("empty_strided", make_strided);
  library.impl("copy_", copy_into).impl("record_stream", [](Tensor&, Stream) {});
  auto& dispatcher = c10::Dispatcher::singleton();
  for (auto& id : dispatcher.getAllOpNames()) {
    auto op = dispatcher.findSchema(id);
    if (!op || !id.name.starts_with("aten::") || op->hasKernelForDispatchKey(DispatchKey::CUDA))
      continue;
    std::string name = id.name.substr(strlen("aten::"));
    // On the CPU, these consist of other operators, but a GPU has kernels for them.
    bool is_one_launch =
        name.starts_with("_foreach") || name == "convolution" || name == "convolution_backward";
    if (!is_one_launch && !op->hasKernelForDispatchKey(DispatchKey::CPU)) continue;
    auto& results = op->schema().returns();
    bool is_view = results.size() && results[0].alias_info() && !results[0].alias_info()->isWrite();
    // Views must share the storage of their base, and dropout must use the device's generator.
    bool is_direct = is_view || name == "set_" || name == "is_set_to" || name == "native_dropout";
    library.impl(c10::toString(id).c_str(), is_direct
                                                ? CppFunction::makeFromBoxedFunction<run_on_cpu>()
                                                : CppFunction::makeFromBoxedFunction<launch>());
  }
}
