// CUDA's runtime and driver over host memory, as far as CuPy asks for them here. See README.md.
//
// Work on a stream is written down and done as late as the rules of CUDA allow, so that whoever reads a result without
// waiting for it reads old numbers. Device memory is closed to the host while no kernel runs.
#include <dlfcn.h>
#include <fcntl.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <functional>
#include <list>
#include <map>
#include <memory>
#include <mutex>
#include <random>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "fault_switch.h"

#define API extern "C" __attribute__((visibility("default")))
#define LOCKED std::lock_guard<std::mutex> guard(mutex)
#define MAY_FAIL(possible) \
    if (int status = status_of_call(possible)) return status

namespace {

enum Status { ok = 0, invalid_value = 1, out_of_memory = 2, invalid_image = 200, invalid_handle = 400, not_found = 500,
              not_ready = 600, illegal_address = 700, not_supported = 801 };

const int most_devices = 4, version = 12090;
const char *const posing = getenv("POSING_GPUS");  // by tests/gpu/posing/run.sh
const int devices = posing ? atoi(posing) : most_devices;
const size_t memory = size_t(1) << 36;  // of each device, in addresses: none is given out twice
const bool at_random = getenv("FAKECUDA_ORDER") && !strcmp(getenv("FAKECUDA_ORDER"), "random");
const bool open_to_host = getenv("FAKECUDA_AWARE") && atoi(getenv("FAKECUDA_AWARE"));

std::mutex &mutex = *new std::mutex;  // held by every call that touches what follows
thread_local int current = 0;
thread_local int context = -1;  // the device whose context is current: none before the first call that needs one
thread_local bool has_chosen = false;  // whether this thread has set its device, or allocated on it
thread_local int last_error = 0;
enum { global_mode = 0, relaxed_mode = 2 };
thread_local int capture_mode = global_mode;
bool has_spoilt_a_capture = false;

enum { waits, kernels, downloads, uploads, bytes_down, bytes_up, pinned_bytes, calls, contexts, kinds };  // as in fakecuda.py
std::atomic<long> counts[kinds];

[[noreturn]] void die(const char *why) {
    fprintf(stderr, "fakecuda: %s\n", why);
    abort();
}

int fail(int status) { return last_error = status; }

int status_of_call(int possible) {
    counts[calls]++, context = current;
    int fault = faults.of_call(possible);
    return !fault ? ok : fail(fault == lasting ? illegal_address : out_of_memory);
}

// ---------------------------------------------------------------------------------------------------------- memory

struct Device {
    char *base = nullptr;
    size_t used = 0;
    std::map<char *, size_t> taken;
};

Device *const all = new Device[devices];  // never destroyed, as all here: a thread may outlive static objects
std::map<char *, size_t> &pinned = *new std::map<char *, size_t>;
unsigned opened = 0;  // the devices whose memory can be reached right now, a bit each

void open_only(unsigned which) {
    for (int d = 0; d < devices && !open_to_host; d++)
        if ((which ^ opened) >> d & 1)
            mprotect(all[d].base, all[d].used, which >> d & 1 ? PROT_READ | PROT_WRITE : PROT_NONE);
    opened = which;
}

// On which device an address lies; -1 if on none.
int device_of(const void *address) {
    for (int d = 0; d < devices; d++)
        if (all[d].base && all[d].base <= address && address < all[d].base + memory) return d;
    return -1;
}

// Do all the bytes lie in one of these allocations?
bool whole(const std::map<char *, size_t> &taken, const void *pointer, size_t size) {
    char *address = static_cast<char *>(const_cast<void *>(pointer));
    auto next = taken.upper_bound(address);
    return next != taken.begin() && address + size <= std::prev(next)->first + std::prev(next)->second;
}

struct sigaction before_us;

void explain(int signal, siginfo_t *info, void *) {
    int d = device_of(info->si_addr);
    if (d >= 0)
        dprintf(2, "fakecuda: %s touched memory of device %d, address %p\n",
                opened ? "a kernel of another device" : "the host", d, info->si_addr);
    sigaction(signal, &before_us, nullptr);  // the instruction runs again, into whatever was there before
}

void *allocate(int d, size_t size) {
    Device &device = all[d];
    if (!device.base) {
        device.base = static_cast<char *>(mmap(nullptr, memory, open_to_host ? PROT_READ | PROT_WRITE : PROT_NONE,
                                               MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0));
        struct sigaction action = {};
        action.sa_sigaction = explain;
        action.sa_flags = SA_SIGINFO | SA_ONSTACK;
        static int once = sigaction(SIGSEGV, &action, &before_us);
        (void)once;
    }
    size = (size + 4095) / 4096 * 4096;
    if (device.used + size > memory) return nullptr;
    char *found = device.base + device.used;
    device.used += size;
    device.taken[found] = size;
    open_only(1u << d);
    memset(found, 0xff, size);  // NaN, or -1: new memory holds nothing of use
    open_only(0);
    return found;
}

// --------------------------------------------------------------------------------------------------------- streams

struct Work {
    std::vector<std::shared_ptr<Work>> before;
    std::function<void()> action;
    unsigned reach;  // the devices whose memory it may touch
    bool done = false, polled = false;
    std::function<bool()> ready = nullptr;  // if it waits for another process
};
using Task = std::shared_ptr<Work>;

struct Stream {
    int device;
    bool blocking, is_default;
    Task last = nullptr;
    bool capturing = false, is_destroyed = false;
};

struct Event {
    Task last = nullptr;
    int device = current;
};

std::vector<Stream *> &streams = *new std::vector<Stream *>{
    new Stream{0, true, true}, new Stream{1, true, true}, new Stream{2, true, true}, new Stream{3, true, true}};
std::deque<Task> &waiting = *new std::deque<Task>;

Stream *stream_of(void *handle) {
    enum : size_t { legacy = 1, per_thread = 2 };
    size_t number = reinterpret_cast<size_t>(handle);
    if (number <= legacy) return streams[size_t(current)];
    if (number != per_thread) {
        Stream *stream = static_cast<Stream *>(handle);
        if (stream->is_destroyed) die("a stream is used after cudaStreamDestroy");  // the real driver crashes
        return stream;
    }
    thread_local Stream *of_this_thread[most_devices];
    if (!of_this_thread[current]) streams.push_back(of_this_thread[current] = new Stream{current, true, false});
    return of_this_thread[current];
}

// Do so much of it, and of what comes before it, or as much as other processes have made possible.
void advance(Task last, int most) {
    std::vector<Task> stack;
    if (last && !faults.is_lost()) stack.push_back(last);
    while (!stack.empty() && most) {
        Task task = stack.back();
        while (!task->before.empty() && task->before.back()->done) task->before.pop_back();
        if (!task->before.empty()) {
            stack.push_back(task->before.back());
            continue;
        }
        stack.pop_back();
        if (task->done) continue;
        if (task->ready && !task->ready()) break;
        if (task->action) open_only(task->reach), task->action();
        task->action = nullptr;
        task->done = true;
        most--;
    }
    open_only(0);
}

// Other threads may call the runtime during the wait.
int finish(Task last) {
    while (advance(last, 1 << 30), last && !last->done && !faults.is_lost()) {
        mutex.unlock(), usleep(50), mutex.lock();
    }
    return faults.is_lost() ? fail(illegal_address) : ok;
}

int finish_device(int d) {
    int status = ok;
    for (Stream *stream : std::vector(streams))
        if (stream->device == d) status = finish(stream->last);
    return status;
}

Task enqueue(Stream *stream, unsigned reach, std::function<void()> action, Task also = nullptr,
             std::function<bool()> ready = nullptr) {
    Task task = std::make_shared<Work>(Work{{}, std::move(action), reach});
    task->ready = std::move(ready);
    if (also) task->before.push_back(also);
    // The default stream waits for all others but the non-blocking ones, and these wait for it.
    for (Stream *other : streams)
        if (other == stream || (other->device == stream->device && other->blocking && stream->blocking &&
                                (other->is_default || stream->is_default)))
            if (other->last && !other->last->done) task->before.push_back(other->last);
    stream->last = task;
    waiting.push_back(task);
    static std::mt19937 dice{unsigned(getpid())};
    if (at_random && dice() % 3 == 0) advance(waiting[dice() % waiting.size()], 1 << 30);
    while (!waiting.empty() && waiting.front()->done) waiting.pop_front();
    if (waiting.size() > 1000) finish(waiting.front());
    return task;
}

int copy(void *to, const void *from, size_t size, Stream *stream) {
    if (!size) return ok;
    int up = device_of(to), down = device_of(from);
    if ((up >= 0 && !whole(all[up].taken, to, size)) || (down >= 0 && !whole(all[down].taken, from, size)))
        return fail(invalid_value);
    if (up >= 0 && down < 0) counts[uploads]++, counts[bytes_up] += size;
    if (up < 0 && down >= 0) counts[downloads]++, counts[bytes_down] += size;
    unsigned reach = (up >= 0 ? 1u << up : 0) | (down >= 0 ? 1u << down : 0);
    if (down < 0 && !whole(pinned, from, size)) {  // it is copied aside at once, and goes to the device in its turn
        std::string aside(static_cast<const char *>(from), size);
        enqueue(stream, reach, [=] { memcpy(to, aside.data(), size); });
        return ok;
    }
    return enqueue(stream, reach, [=] { memmove(to, from, size); }), ok;  // CUDA 12 need not wait for pageable memory
}

}  // namespace

#include "driver.h"

// ------------------------------------------------------------------------------------------------------- runtime API

API int cudaDriverGetVersion(int *result) { return *result = version, ok; }
API int cudaRuntimeGetVersion(int *result) { return *result = version, ok; }
API int cudaGetLastError() {
    int was = last_error;
    return last_error = ok, was;
}
API const char *cudaGetErrorName(int status) {
    if (status == illegal_address) return "cudaErrorIllegalAddress";
    return status == out_of_memory ? "cudaErrorMemoryAllocation" : status == not_supported ? "cudaErrorNotSupported" : "cudaError";
}
API const char *cudaGetErrorString(int status) {
    if (status == illegal_address) return "an illegal memory access was encountered";
    return status == out_of_memory ? "out of memory" : "an error of the emulated device";
}

API int cudaGetDeviceCount(int *count) { return *count = devices, ok; }
API int cudaGetDevice(int *device) { return counts[calls]++, *device = current, ok; }
API int cudaSetDevice(int device) {
    counts[calls]++;
    if (device < 0 || device >= devices) return fail(101);
    LOCKED;
    return counts[contexts] |= 1 << device, context = current = device, has_chosen = true, ok;  // as since CUDA 12
}
API int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *active) {
    LOCKED;
    return *flags = 0, *active = (counts[contexts] >> device & 1) || (has_chosen && current == device), ok;
}
API int cudaDeviceCanAccessPeer(int *result, int, int) { return *result = 0, ok; }
API int cudaDeviceGetAttribute(int *value, int attribute, int) {
    return *value = attribute == 75 ? 9 : 0, ok;  // the compute capability is 9.0
}
API int cudaGetDeviceProperties_v2(void *properties, int) {
    memset(properties, 0, 368);  // the fields that CUDA 12 and 13 lay out alike
    strcpy(static_cast<char *>(properties), posing ? "Posing GPU" : "emulated device");
    return ok;
}
API int cudaGetDeviceProperties(void *properties, int device) { return cudaGetDeviceProperties_v2(properties, device); }
API int cudaDeviceGetPCIBusId(char *id, int size, int device) { return snprintf(id, size_t(size), "0000:%02x:00.0", device), ok; }
API int cudaDeviceSynchronize() {
    MAY_FAIL(lasting);
    LOCKED;
    return counts[waits]++, finish_device(current);
}

API int cudaMalloc(void **result, size_t size) {
    MAY_FAIL(lasting | device_memory);
    LOCKED;
    has_chosen = true;
    *result = size ? allocate(current, size) : nullptr;
    return size && !*result ? fail(out_of_memory) : ok;
}
API int cudaFree(void *pointer) {
    MAY_FAIL(lasting);
    LOCKED;
    if (!pointer) return ok;
    Device &device = all[device_of(pointer)];
    finish_device(device_of(pointer));  // as CUDA does, for all that it does not promise it
    auto found = device.taken.find(static_cast<char *>(pointer));
    madvise(pointer, found->second, MADV_DONTNEED);
    return device.taken.erase(found), ok;
}
API int cudaMemGetInfo(size_t *free, size_t *total) { return *total = *free = memory, ok; }
API int cudaHostAlloc(void **result, size_t size, unsigned) {
    MAY_FAIL(lasting | pinned_memory);
    LOCKED;
    *result = malloc(size);
    memset(*result, 0xff, size);
    counts[pinned_bytes] += size;
    return pinned[static_cast<char *>(*result)] = size, ok;
}
API int cudaFreeHost(void *pointer) {
    MAY_FAIL(lasting);
    LOCKED;
    for (int d = 0; d < devices; d++) finish_device(d);
    pinned.erase(static_cast<char *>(pointer));
    return free(pointer), ok;
}
API int cudaPointerGetAttributes(void *result, const void *pointer) {
    MAY_FAIL(lasting);
    LOCKED;
    struct {
        int type, device;
        const void *on_device, *on_host;
    } answer = {0, -2, nullptr, pointer};
    int d = device_of(pointer);
    if (d >= 0) answer = {2, d, pointer, nullptr};
    return memcpy(result, &answer, sizeof answer), ok;
}

API int cudaMemcpyAsync(void *to, const void *from, size_t size, int, void *stream) {
    MAY_FAIL(lasting | passing);
    LOCKED;
    return copy(to, from, size, stream_of(stream));
}
API int cudaMemcpyPeerAsync(void *to, int, const void *from, int, size_t size, void *stream) {
    MAY_FAIL(lasting | passing);
    LOCKED;
    return copy(to, from, size, stream_of(stream));
}
API int cudaMemsetAsync(void *to, int value, size_t size, void *stream) {
    MAY_FAIL(lasting | passing);
    LOCKED;
    return enqueue(stream_of(stream), 1u << device_of(to), [=] { memset(to, value, size); }), ok;
}

API int cudaStreamCreateWithPriority(void **result, unsigned flags, int) {
    MAY_FAIL(lasting | passing);
    LOCKED;
    return streams.push_back(new Stream{current, flags == 0, false}), *result = streams.back(), ok;
}
API int cudaStreamDestroy(Stream *stream) { return stream->is_destroyed = true, ok; }  // its work goes on
API int cudaStreamSynchronize(void *stream) {
    MAY_FAIL(lasting);
    LOCKED;
    return counts[waits]++, finish(stream_of(stream)->last);
}
API int cudaStreamIsCapturing(void *stream, int *result) {
    MAY_FAIL(lasting);
    LOCKED;
    return *result = stream_of(stream)->capturing, ok;
}
API int cudaStreamWaitEvent(void *stream, Event *event, unsigned) {
    MAY_FAIL(lasting | passing);
    LOCKED;
    return enqueue(stream_of(stream), 0, nullptr, event->last), ok;
}

API int cudaEventCreateWithFlags(void **result, unsigned) {
    MAY_FAIL(lasting | passing);
    return *result = new Event, ok;
}
API int cudaEventDestroy(Event *event) {
    MAY_FAIL(lasting);
    LOCKED;
    return delete event, ok;
}
API int cudaEventRecord(Event *event, void *handle) {
    MAY_FAIL(lasting | passing);
    LOCKED;
    Stream *stream = stream_of(handle);
    if (event->device != stream->device) return fail(invalid_handle);
    event->last = enqueue(stream, 0, nullptr);
    if (event->last->before.empty()) advance(event->last, 1);  // on an idle stream
    return ok;
}
API int cudaEventSynchronize(Event *event) {
    MAY_FAIL(lasting);
    LOCKED;
    return counts[waits]++, finish(event->last);
}
API int cudaEventQuery(Event *event) {
    LOCKED;
    for (Stream *stream : streams) has_spoilt_a_capture |= stream->capturing && capture_mode != relaxed_mode;
    Task task = event->last;
    bool is_first = task && !task->done && !task->polled;
    if (is_first) counts[waits]++, task->polled = true;
    advance(task, 1);  // who asks often enough sees it end
    bool has_ended = !task || task->done;
    if (is_first || has_ended || faults.is_lost()) MAY_FAIL(lasting);  // the polls between these do not count as calls
    return has_ended ? ok : not_ready;
}

// -------------------------------------------------------------------------------------------------------- driver API

namespace {

struct Module {
    void *library;
    int device;
};
struct Function {
    std::function<void()> (*bind)(void **);  // by FAKECUDA_KERNEL in include/cuda_runtime.h
    size_t (*first_parameter_bytes)();
    int device;
};

// Bind a kernel of one parameter to torch's memory, whose bytes lie elsewhere than its addresses say.
std::function<void()> bind_for_torch(const Function &function, void **params) {
    std::vector<size_t> words(function.first_parameter_bytes() / sizeof(size_t));
    memcpy(words.data(), params[0], function.first_parameter_bytes());
    for (size_t &word : words) {
        char *address = reinterpret_cast<char *>(word << 1 >> 1);  // the highest bit may be a mark
        word += size_t(torch()->reach(address) - address);
    }
    void *moved = words.data();
    return function.bind(&moved);
}

}  // namespace

API int cuThreadExchangeStreamCaptureMode(int *mode) { return std::swap(*mode, capture_mode), ok; }
API int cuGetErrorName(int status, const char **name) { return *name = cudaGetErrorName(status), ok; }
API int cuGetErrorString(int status, const char **text) { return *text = cudaGetErrorString(status), ok; }
API int cuModuleLoadData(void **result, const char *path) {  // nvrtc.cpp gives a path for a "cubin"
    DRIVER_CALL(lasting | device_memory);
    void *library = dlopen(path, RTLD_NOW | RTLD_LOCAL);
    if (!library) return fprintf(stderr, "fakecuda: %s\n", dlerror()), invalid_image;
    return *result = new Module{library, current}, ok;
}
API int cuModuleUnload(void *) { return ok; }  // kernels of it may still be waiting
API int cuModuleGetFunction(void **result, void *handle, const char *name) {
    Module *module = static_cast<Module *>(handle);
    void *bind = dlsym(module->library, (std::string("fakecuda_") + name).c_str());
    void *bytes = dlsym(module->library, (std::string("fakecuda_bytes_") + name).c_str());
    *result = new Function{reinterpret_cast<decltype(Function::bind)>(bind), reinterpret_cast<size_t (*)()>(bytes), module->device};
    return bind ? ok : not_found;
}
API int cuLaunchKernel(void *function, unsigned blocks, unsigned, unsigned, unsigned threads, unsigned, unsigned, unsigned,
                       void *stream, void **params, void **) {
    DRIVER_CALL(lasting | passing, stream, true);
    Function &known = *static_cast<Function *>(function);
    if (!blocks || !threads) return invalid_value;
    // A kernel runs on the device that it was loaded for, which must be the current one, in one of that one's streams.
    if (known.device != current) return invalid_handle;
    return submit(stream, is_torchs(stream) ? bind_for_torch(known, params) : known.bind(params), nullptr) ? ok : invalid_handle;
}

API long fakecuda_count(int which) { return counts[which]; }
API int fakecuda_context() { return context; }
API void fakecuda_forget_contexts() { counts[contexts] = 0; }
API int fakecuda_capture(void *stream, int on) {
    LOCKED;
    stream_of(stream)->capturing = on;
    return std::exchange(has_spoilt_a_capture, false);
}
API void fakecuda_arm(int fault, long n) {
    LOCKED;
    for (Task &task : waiting)  // the copies and kernels of a lost device never run: their memory may be gone
        if (faults.is_lost() && task->reach) task->action = nullptr;
    faults.arm(fault, n);
}
API int fakecuda_has_struck() { return faults.has_struck(); }

// For tests/gpu/fakenccl.
API int fakecuda_get() { return current; }
API int fakecuda_is_lost() { return faults.is_lost(); }
API int fakecuda_device_of(const void *address, size_t size) {
    LOCKED;
    int d = device_of(address);
    return d >= 0 && whole(all[d].taken, address, size) ? d : -1;
}
API const void *fakecuda_reach(const void *address) { return open_only(1u << device_of(address)), address; }
API void *fakecuda_launch(void *handle, int device, int (*attempt)(void *), void *work) {
    LOCKED;
    Stream *stream = stream_of(handle);
    return stream->device != device ? nullptr : new Task(enqueue(stream, 0, nullptr, nullptr, [=] { return attempt(work); }));
}
API void fakecuda_advance(Task *launched) {
    LOCKED;
    advance(*launched, 1 << 30);
}
