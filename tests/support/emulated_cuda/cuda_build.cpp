// Lets the emulated GPU take the place of libtorch_cuda.so in a CUDA build of PyTorch.
// PyTorch's Python bindings import about a hundred names from that library. This file defines those
// that `import torch` uses, and the linker points all others at `unavailable`.
#include <c10/util/Exception.h>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/headeronly/version.h>
#if TORCH_VERSION_MAJOR > 2 || TORCH_VERSION_MINOR >= 16
#include <torch/csrc/distributed/c10d/symm_mem/nvshmem_extension.hpp>
#endif

extern "C" void unavailable() {
  TORCH_CHECK_NOT_IMPLEMENTED(false, "The emulated GPU lacks this function of libtorch_cuda.so. "
                                     "Replace its caller in startup/emulated_device.py.");
}

// pybind11 reads the type information of each class that it binds.
#define DEFINE_CLASS(scope, name) \
  namespace scope {               \
  struct name {                   \
    virtual void emit();          \
  };                              \
  void name::emit() {}            \
  }
DEFINE_CLASS(torch::cuda::CUDAPluggableAllocator, CUDAPluggableAllocator)
DEFINE_CLASS(torch::inductor, AOTIModelContainerRunnerCuda)
DEFINE_CLASS(c10d::nccl2, ProcessGroupNCCL)
DEFINE_CLASS(c10d::symmetric_memory, NCCLSymmetricMemory)

namespace c10d {
struct ProcessGroupNCCL {
  virtual void emit();
  struct Options : Backend::Options {  // The bindings create one as a default argument.
    Options(bool);
  };
};
void ProcessGroupNCCL::emit() {}
ProcessGroupNCCL::Options::Options(bool) : Backend::Options("nccl") {}

struct NCCLOptions : Backend::Options {  // PyTorch 2.16 has these options in their place.
  NCCLOptions(bool);
};
NCCLOptions::NCCLOptions(bool) : Backend::Options("nccl") {}

#if TORCH_VERSION_MAJOR > 2 || TORCH_VERSION_MINOR >= 16
namespace nvshmem_extension {
ShmemOps shmem_ops() { return {}; }
}  // namespace nvshmem_extension
#endif

void*& get_gil_checker() {
  static void* checker;
  return checker;
}
}  // namespace c10d
