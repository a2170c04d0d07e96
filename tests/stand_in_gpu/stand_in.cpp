// CUDA tensors that lie in main memory, for machines without a GPU: real values, autograd and autocast by the CPU's own
// kernels, an error wherever two devices meet, and OutOfMemoryError when a GPU of the given size is full, also across
// processes. Loaded by site/sitecustomize.py before torch itself is; nothing here computes.
#include <torch/extension.h>
#include <ATen/EmptyTensor.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/_scaled_dot_product_attention_math.h>
#include <ATen/ops/_scaled_dot_product_flash_attention_for_cpu.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <c10/core/CPUAllocator.h>
#include <torch/library.h>
#include <atomic>
#include <mutex>
#include <unordered_map>
#include <iostream>
#include <sys/mman.h>
#include <signal.h>
#include <fcntl.h>
#include <unistd.h>

using namespace c10;
static std::vector<int64_t> totals;
static std::vector<int64_t> allocated, reserved, peak, others;
static std::mutex mem_mutex;
static thread_local int current = 0;
static bool initialized = false;
static std::atomic<int64_t> uploaded{0}, downloaded{0};  // the bytes that have crossed the bus
static std::atomic<int64_t> unawaited{0};  // copies to the host that a real GPU would finish only later
static bool skips_products = false;  // matrix products give zeros, for measuring the memory of large layers
static bool trace = std::getenv("STAND_IN_TRACE") != nullptr;

// ------------------------------------------------------------ memory
struct Slot { std::atomic<int> pid; int64_t bytes[8]; };
static Slot* slots = nullptr;
static Slot* mine = nullptr;
static std::vector<int> physical;
static void share(const char* path) {
  int fd = open(path, O_RDWR | O_CREAT, 0600);
  if (ftruncate(fd, 64 * sizeof(Slot))) return;
  slots = (Slot*)mmap(nullptr, 64 * sizeof(Slot), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
}
static int64_t elsewhere(int device) {
  int64_t sum = others[device];
  if (slots) for (int i = 0; i < 64; i++) {
    int pid = slots[i].pid.load();
    if (pid && pid != getpid() && kill(pid, 0) == 0) sum += slots[i].bytes[physical[device]];
  }
  return sum;
}
static void publish(int device) {
  if (!slots) return;
  if (!mine || mine->pid != getpid()) for (int i = 0; i < 64 && (!mine || mine->pid != getpid()); i++) {
    int pid = slots[i].pid.load();
    if ((pid == 0 || kill(pid, 0)) && slots[i].pid.compare_exchange_strong(pid, getpid())) {
      mine = &slots[i]; for (auto& b : mine->bytes) b = 0;
    }
  }
  mine->bytes[physical[device]] = reserved[device];
}
struct Block { void* ptr; int64_t bytes; int device; };
static void release(void* ctx) {
  auto* b = static_cast<Block*>(ctx);
  { std::lock_guard<std::mutex> g(mem_mutex); allocated[b->device] -= b->bytes; }
  free(b->ptr); delete b;
}
struct MainMemory final : Allocator {
  DataPtr allocate(size_t n) override { return on(n, current); }
  DataPtr on(size_t n, int device) {
    int64_t bytes = (static_cast<int64_t>(n) + 511) / 512 * 512;
    {
      std::lock_guard<std::mutex> g(mem_mutex);
      auto used = allocated[device] + bytes > reserved[device] ? elsewhere(device) : 0;
      if (allocated[device] + used + bytes > totals[device]) {
        TORCH_CHECK_WITH(OutOfMemoryError, false, "CUDA out of memory. Tried to allocate ", bytes >> 20,
          " MiB. GPU ", device, " has a total capacity of ", totals[device] >> 20, " MiB of which ",
          (totals[device] - allocated[device] - used) >> 20, " MiB is free.");
      }
      allocated[device] += bytes;
      if (allocated[device] > reserved[device]) { reserved[device] = allocated[device]; publish(device); }
      peak[device] = std::max(peak[device], reserved[device]);
    }
    if (n == 0) { auto* b = new Block{nullptr, 0, device}; return {nullptr, b, &release, Device(kCUDA, device)}; }
    void* p = nullptr;
    if (posix_memalign(&p, 64, bytes)) p = nullptr;
    TORCH_CHECK(p, "stand-in GPU: host memory is out");
    auto* b = new Block{p, bytes, device};
    return {p, b, &release, Device(kCUDA, device)};
  }
  void copy_data(void* d, const void* s, size_t c) const override { default_copy_data(d, s, c); }
};
static MainMemory allocator;

// ------------------------------------------------------------ guard
struct Guard final : c10::impl::DeviceGuardImplInterface {
  DeviceType type() const override { return kCUDA; }
  Device exchangeDevice(Device d) const override { auto o = getDevice(); setDevice(d); return o; }
  Device getDevice() const override { return Device(kCUDA, current); }
  void setDevice(Device d) const override {
    TORCH_CHECK(d.index() < (int)totals.size(), "CUDA error: invalid device ordinal");
    if (d.index() >= 0) current = d.index();
  }
  void uncheckedSetDevice(Device d) const noexcept override { if (d.index() >= 0) current = d.index(); }
  Stream getStream(Device d) const override { return Stream(Stream::DEFAULT, d); }
  Stream getDefaultStream(Device d) const override { return Stream(Stream::DEFAULT, d); }
  Stream exchangeStream(Stream s) const override { return s; }
  DeviceIndex deviceCount() const noexcept override { return totals.size(); }
  bool queryStream(const Stream&) const override { return true; }
  void synchronizeStream(const Stream&) const override {}
  void synchronizeDevice(const DeviceIndex) const override {}
  void record(void**, const Stream&, const DeviceIndex, const EventFlag) const override {}
  void block(void*, const Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
};
static Guard guard_impl;

struct CUDAHooks : at::CUDAHooksInterface {
  CUDAHooks(at::CUDAHooksArgs) {}
  void init() const override { initialized = true; }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return !totals.empty(); }
  bool hasCUDA() const override { return !totals.empty(); }
  bool hasPrimaryContext(DeviceIndex) const override { return initialized; }
  DeviceIndex current_device() const override { return current; }
  DeviceIndex deviceCount() const override { return totals.size(); }
  void setCurrentDevice(DeviceIndex d) const override { guard_impl.setDevice(Device(kCUDA, d)); }
  DeviceIndex getCurrentDevice() const override { return current; }
  DeviceIndex exchangeDevice(DeviceIndex d) const override { auto o = current; current = d; return o; }
  DeviceIndex maybeExchangeDevice(DeviceIndex d) const override { auto o = current; current = d; return o; }
  at::Allocator* getPinnedMemoryAllocator() const override { return c10::GetCPUAllocator(); }
  int getNumGPUs() const override { return totals.size(); }
  void deviceSynchronize(DeviceIndex) const override {}
};
namespace at { REGISTER_CUDA_HOOKS(CUDAHooks); }

// ------------------------------------------------------------ tensors
static at::Tensor make(Storage storage, const at::Tensor& like) {
  c10::InferenceMode off(false);
  auto t = at::detail::make_tensor<TensorImpl>(std::move(storage), DispatchKeySet(DispatchKey::CUDA), like.dtype());
  auto* impl = t.unsafeGetTensorImpl();
  impl->set_storage_offset(like.storage_offset());
  impl->set_sizes_and_strides(like.sizes(), like.strides());
  return t;
}
static at::Tensor moved(const at::Tensor& cpu, int device) {  // fresh values to the device
  auto bytes = cpu.storage().nbytes();
  Storage s(Storage::use_byte_size_t(), bytes, allocator.on(bytes, device), &allocator, true);
  if (bytes) std::memcpy(s.mutable_data(), cpu.storage().data(), bytes);
  return make(std::move(s), cpu);
}
struct Aliases {
  std::vector<std::pair<at::Tensor, at::Tensor>> pairs;  // cuda, cpu
  std::unordered_map<StorageImpl*, Storage> storages;  // cuda storage -> cpu storage over the same bytes
  at::Tensor of(const at::Tensor& t) {
    c10::InferenceMode off(false);
    if (!t.defined() || !t.is_cuda()) return t;
    auto* key = t.storage().unsafeGetStorageImpl();
    auto found = storages.find(key);
    if (found == storages.end()) {
      Storage cpu(Storage::use_byte_size_t(), t.storage().nbytes(),
                  DataPtr(t.storage().mutable_data(), Device(kCPU)), c10::GetCPUAllocator(), true);
      found = storages.emplace(key, cpu).first;
    }
    auto a = at::detail::make_tensor<TensorImpl>(Storage(found->second), DispatchKeySet(DispatchKey::CPU), t.dtype());
    a.unsafeGetTensorImpl()->set_storage_offset(t.storage_offset());
    a.unsafeGetTensorImpl()->set_sizes_and_strides(t.sizes(), t.strides());
    if (t.is_conj()) a._set_conj(true);
    if (t.is_neg()) a._set_neg(true);
    pairs.emplace_back(t, a);
    return a;
  }
  at::Tensor back(const at::Tensor& r, int device) {
    if (!r.defined() || r.is_cuda()) return r;
    for (auto& [cuda, cpu] : pairs) if (cpu.is_same(r)) { settle(cuda, cpu); return cuda; }
    for (auto& [cuda, cpu] : pairs)
      if (cpu.storage().unsafeGetStorageImpl() == r.storage().unsafeGetStorageImpl())
        return make(cuda.storage(), r);
    return moved(r, device);
  }
  void settle(const at::Tensor& cuda, const at::Tensor& cpu) {  // an op may have resized what it writes to
    auto* impl = cuda.unsafeGetTensorImpl();
    if (cpu.storage().data() != cuda.storage().data()) {
      auto bytes = cpu.storage().nbytes();
      auto p = allocator.on(bytes, cuda.device().index());
      if (bytes) std::memcpy(p.get(), cpu.storage().data(), bytes);
      cuda.storage().set_data_ptr_noswap(std::move(p));
      cuda.storage().set_nbytes(bytes);
    }
    if (cuda.sizes() != cpu.sizes() || cuda.strides() != cpu.strides()) {
      impl->set_sizes_and_strides(cpu.sizes(), cpu.strides());
    }
  }
};

static bool may_mix(const std::string& name) {
  return name.find("aten::index") == 0 || name.find("aten::_index_put") == 0 || name.find("aten::_unsafe_index") == 0
      || name == "aten::copy_" || name == "aten::_copy_from" || name == "aten::_foreach_copy_" || name == "aten::set_";
}

static bool skip_product(const FunctionSchema& schema, torch::jit::Stack* stack) {
  const auto& name = schema.name();
  bool adds = name == "aten::addmm" || name == "aten::addmm_";
  if (!adds && name != "aten::mm") return false;
  size_t n = schema.arguments().size();
  auto given = torch::jit::last(*stack, n);
  auto left = given[adds].toTensor(), right = given[adds + 1].toTensor();
  auto result = name == "aten::addmm_" ? given[0].toTensor()
      : schema.arguments().back().is_out() ? given.back().toTensor() : at::empty({0}, left.options());
  result.resize_({left.size(0), right.size(1)}).zero_();
  torch::jit::drop(*stack, n);
  stack->emplace_back(result);
  return true;
}

static void fallback(const OperatorHandle& op, torch::jit::Stack* stack) {
  const auto& schema = op.schema();
  const auto& name = schema.name();
  size_t n = schema.arguments().size();
  auto begin = stack->size() - n;
  int device = -1;
  bool wants = false;
  auto look = [&](const at::Tensor& t) {
    if (!t.defined() || !t.is_cuda()) return;
    if (device >= 0 && device != t.device().index() && !may_mix(name))
      TORCH_CHECK(false, "stand-in GPU: Expected all tensors to be on the same device, but found cuda:", device, " and ", t.device(), " in ", name);
    if (device < 0) device = t.device().index();
  };
  for (size_t i = begin; i < stack->size(); i++) {
    auto& v = (*stack)[i];
    if (v.isTensor()) look(v.toTensor());
    else if (v.isTensorList()) { for (const at::Tensor& t : v.toTensorList()) look(t); }
    else if (v.isList()) { for (const IValue& e : v.toListRef()) { if (e.isTensor()) look(e.toTensor()); else if (e.isTensorList()) for (const at::Tensor& t : e.toTensorList()) look(t); } }
    else if (v.isDevice() && v.toDevice().is_cuda()) { wants = true; device = v.toDevice().has_index() ? v.toDevice().index() : current; }
  }
  if (device < 0) device = current;
  auto check = [&](const at::Tensor& t) {
    if (t.defined() && t.device().is_cpu() && t.dim() > 0 && !may_mix(name))
      TORCH_CHECK(false, "stand-in GPU: Expected all tensors to be on the same device, but found cuda:", device, " and cpu in ", name);
  };
  if (trace) std::cerr << "stand-in: " << schema.operator_name() << "\n";
  Aliases aliases;
  for (size_t i = begin; i < stack->size(); i++) {
    auto& v = (*stack)[i];
    if (v.isTensor()) { check(v.toTensor()); v = aliases.of(v.toTensor()); }
    else if (v.isTensorList()) {
      c10::List<at::Tensor> l;
      for (const at::Tensor& t : v.toTensorList()) { check(t); l.push_back(aliases.of(t)); }
      v = l;
    } else if (v.isList() && !v.toListRef().empty() && v.toListRef()[0].isTensorList()) {
      c10::List<c10::List<at::Tensor>> ll;
      for (const IValue& e : v.toListRef()) { c10::List<at::Tensor> l; for (const at::Tensor& t : e.toTensorList()) l.push_back(aliases.of(t)); ll.push_back(l); }
      v = ll;
    } else if (v.isList() && schema.arguments()[i - begin].type()->str().find("Tensor") != std::string::npos) {
      c10::List<std::optional<at::Tensor>> l;
      for (const IValue& e : v.toListRef()) {
        if (e.isTensor()) { check(e.toTensor()); l.push_back(aliases.of(e.toTensor())); } else l.push_back(std::nullopt);
      }
      v = l;
    } else if (v.isDevice() && v.toDevice().is_cuda()) v = Device(kCPU);
  }
  if (!(skips_products && skip_product(schema, stack))) op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);
  for (auto& [cuda, cpu] : aliases.pairs) aliases.settle(cuda, cpu);
  auto r = schema.returns().size();
  for (size_t i = stack->size() - r; i < stack->size(); i++) {
    auto& v = (*stack)[i];
    if (v.isTensor()) v = aliases.back(v.toTensor(), device);
    else if (v.isTensorList()) {
      c10::List<at::Tensor> l;
      for (const at::Tensor& t : v.toTensorList()) l.push_back(aliases.back(t, device));
      v = l;
    } else if (v.isList() && !v.toListRef().empty() && v.toListRef()[0].isTensorList()) {
      c10::List<c10::List<at::Tensor>> ll;
      for (const IValue& e : v.toListRef()) { c10::List<at::Tensor> l; for (const at::Tensor& t : e.toTensorList()) l.push_back(aliases.back(t, device)); ll.push_back(l); }
      v = ll;
    }
  }
}

static int index_of(std::optional<Device> d) { return d && d->has_index() ? d->index() : current; }
struct On { int before; On(int d) : before(current) { current = d; } ~On() { current = before; } };

static at::Tensor empty(IntArrayRef size, std::optional<ScalarType> dtype, std::optional<Layout>, std::optional<Device> device,
                 std::optional<bool>, std::optional<MemoryFormat> format) {
  On on(index_of(device));
  TORCH_CHECK(on.before >= 0 && current < (int)totals.size(), "CUDA error: invalid device ordinal");
  return at::detail::empty_generic(size, &allocator, DispatchKeySet(DispatchKey::CUDA),
      dtype.value_or(typeMetaToScalarType(at::get_default_dtype())), format);
}
static at::Tensor empty_strided(IntArrayRef size, IntArrayRef stride, std::optional<ScalarType> dtype, std::optional<Layout>,
                         std::optional<Device> device, std::optional<bool>) {
  On on(index_of(device));
  TORCH_CHECK(current < (int)totals.size(), "CUDA error: invalid device ordinal");
  return at::detail::empty_strided_generic(size, stride, &allocator, DispatchKeySet(DispatchKey::CUDA),
      dtype.value_or(typeMetaToScalarType(at::get_default_dtype())));
}
static at::Tensor& copy_(at::Tensor& self, const at::Tensor& src, bool non_blocking) {
  // A blocking copy converts the dtype on the host, so the bus carries the GPU's.
  if (self.is_cuda() && src.is_cpu()) uploaded += self.numel() * self.element_size();
  if (self.is_cpu() && src.is_cuda()) { downloaded += self.numel() * src.element_size(); unawaited += non_blocking; }
  Aliases a;
  auto to = a.of(self), from = a.of(src);
  to.copy_(from);
  return self;
}
static at::Tensor sdpa(const at::Tensor& q, const at::Tensor& k, const at::Tensor& v, const std::optional<at::Tensor>& mask,
                double dropout, bool causal, std::optional<double> scale, bool gqa) {
  std::optional<at::Tensor> bias = mask;
  if (mask && mask->defined() && mask->scalar_type() == kBool)
    bias = at::zeros_like(*mask, q.options()).masked_fill(mask->logical_not(), -std::numeric_limits<double>::infinity());
  // Like a GPU's kernels, this one does not store the scores of all pairs of tokens.
  bool is_plain = q.dim() == 4 && q.size(0) == k.size(0) && q.size(3) == v.size(3) && q.numel() && k.numel()
      && q.stride(3) == 1 && k.stride(3) == 1 && v.stride(3) == 1 && (gqa || q.size(1) == k.size(1));
  bool has_bias = bias && bias->defined();
  if (is_plain && dropout == 0 && (!has_bias || (bias->dim() == 4 && !bias->requires_grad())))
    return std::get<0>(at::_scaled_dot_product_flash_attention_for_cpu(q, k, v, 0.0, causal, bias, scale));
  return std::get<0>(at::_scaled_dot_product_attention_math(q, k, v, bias, dropout, causal, std::nullopt, scale, gqa));
}

TORCH_LIBRARY_IMPL(_, CUDA, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&fallback>()); }
TORCH_LIBRARY_IMPL(aten, CUDA, m) {
  m.impl("empty.memory_format", empty);
  m.impl("empty_strided", empty_strided);
  m.impl("copy_", copy_);
}
TORCH_LIBRARY_IMPL(aten, AutogradCUDA, m) { m.impl("scaled_dot_product_attention", sdpa); }

#define C(name) m.impl(name, torch::CppFunction::makeFromBoxedFunction<&fallback>())
TORCH_LIBRARY_IMPL(c10d, CUDA, m) {
  C("allreduce_"); C("allgather_"); C("_allgather_base_"); C("broadcast_"); C("reduce_scatter_"); C("_reduce_scatter_base_");
  C("allgather_into_tensor_coalesced_"); C("barrier"); C("allreduce_coalesced_"); C("scatter_"); C("gather_");
}
// On a GPU these are single kernels, so the temporary tensors of their plain versions must not count.
TORCH_LIBRARY_IMPL(bitsandbytes, CUDA, m) { C("quantize_4bit"); C("dequantize_4bit"); C("dequantize_blockwise"); }
PYBIND11_MODULE(TORCH_EXTENSION_NAME, m) {
  m.def("begin", [](std::vector<int64_t> sizes, std::vector<int> numbers) {
    physical = numbers;
    if (auto* path = std::getenv("STAND_IN_MEMORY")) share(path);
    totals = sizes;
    allocated.assign(sizes.size(), 0); reserved = peak = others = allocated;
    c10::SetAllocator(kCUDA, &allocator, 1);
    c10::impl::device_guard_impl_registry[static_cast<size_t>(kCUDA)].store(&guard_impl);
  });
  m.def("init", [] { initialized = true; });
  m.def("is_init", [] { return initialized; });
  m.def("get", [] { return current; });
  m.def("set", [](int d) { guard_impl.setDevice(Device(kCUDA, d)); });
  m.def("memory", [](int d) { return std::make_tuple(totals[d], allocated[d], reserved[d], peak[d], elsewhere(d)); });
  m.def("bus_bytes", [] { return std::make_tuple(uploaded.load(), downloaded.load()); });
  m.def("unawaited_copies", [] { return unawaited.load(); });
  m.def("skip_products", [](bool skips) { skips_products = skips; });
  m.def("take", [](int d, int64_t b) { others[d] = b; });
  m.def("empty_cache", [] { std::lock_guard<std::mutex> g(mem_mutex); for (size_t d = 0; d < totals.size(); d++) if (reserved[d] != allocated[d]) { reserved[d] = allocated[d]; publish(d); } });
  m.def("reset_peak", [](int d) { peak[d] = reserved[d]; });
}
