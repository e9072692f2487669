// The driver's contexts, memory and IPC, with their restrictions, for the streams of both emulators. Part of fakecuda.cpp.
//
// An exported allocation or event lies in a memfd, which others open through /proc. Work is still done as late as
// possible: a stream that waits for another process's event asks for it, and a thread of that process does the work.

namespace {

enum { invalid_context = 201, map_failed = 205 };
const size_t page = 4096;

// What tests/gpu/torchdevice exports. Its work takes this library's mutex, so it is never called with that held.
struct Torch {
    int (*call)(int possible, bool is_counted, bool is_kernel);
    char *(*reach)(void *address);
    void *(*enqueue)(void *stream, int device, std::function<void()> *run, std::function<bool()> *ready);
    void (*advance)(void *enqueued);
};

const Torch *torch() {
    static std::atomic<const Torch *> known;
    if (void *library = known ? nullptr : dlopen("libtorchdevice.so", RTLD_LAZY | RTLD_NOLOAD)) {
        Torch *found = new Torch;
        auto find = [&](auto &function, const char *name) { *reinterpret_cast<void **>(&function) = dlsym(library, name); };
        find(found->call, "torchdevice_call"), find(found->reach, "torchdevice_reach");
        find(found->enqueue, "torchdevice_enqueue"), find(found->advance, "torchdevice_advance");
        known = found;
    }
    return known;
}

// torch's streams are small numbers. CuPy's are addresses, but for its default ones.
bool is_torchs(void *stream) { return size_t(stream) > 2 && size_t(stream) < page; }

// Count a call for its stream's emulator. Either one's switch can make it fail.
int status_of_driver_call(int possible, void *stream = nullptr, bool is_kernel = false) {
    if (context < 0) return invalid_context;
    if (!is_torchs(stream)) counts[calls]++, counts[kernels] += is_kernel;
    int fault = faults.of_call(possible) | (torch() ? torch()->call(possible, is_torchs(stream), is_kernel) : 0);
    return !fault ? ok : fault & lasting ? illegal_address : out_of_memory;
}
#define DRIVER_CALL(...) \
    if (int status = status_of_driver_call(__VA_ARGS__)) return status

// Give a stream a kernel to `run`, or work that ends once it is `ready`. Return what does the stream's work up to there,
// or null if the stream is another device's.
std::function<void()> submit(void *handle, std::function<void()> run, std::function<bool()> ready) {
    int device = current;
    if (is_torchs(handle)) {
        std::function<void()> opened = [=] {
            LOCKED;
            open_only(1u << device), run(), open_only(0);
        };
        void *mark = torch()->enqueue(handle, device, run ? &opened : nullptr, ready ? &ready : nullptr);
        if (!mark) return nullptr;
        return [=] { torch()->advance(mark); };
    }
    LOCKED;
    Stream *stream = stream_of(handle);
    if (stream->device != device) return nullptr;
    return [task = enqueue(stream, run ? 1u << device : 0, run, nullptr, ready)] {
        LOCKED;
        advance(task, 1 << 30);
    };
}

struct Handle {
    int process, file;
    size_t size;
    unsigned char unused[48] = {0xff};  // a real handle may hold any byte
};

// FAKECUDA_IPC, or fakecuda_break_ipc: "memory", "export", "open" or "event" fails there; "wrong" opens other memory.
std::string &broken = *new std::string(getenv("FAKECUDA_IPC") ? getenv("FAKECUDA_IPC") : "");

int new_file(size_t size) {
    int file = memfd_create("fakecuda", MFD_CLOEXEC);
    if (file < 0 || ftruncate(file, off_t(size))) die("no memfd for IPC");
    return file;
}
int open_file(const Handle &handle) {
    return open(("/proc/" + std::to_string(handle.process) + "/fd/" + std::to_string(handle.file)).c_str(), O_RDWR | O_CLOEXEC);
}

// The file, between two pages that nothing may touch.
template <class T> T *mapped(int file, size_t size) {
    char *around = static_cast<char *>(mmap(nullptr, size + 2 * page, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
    return static_cast<T *>(mmap(around + page, size, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, file, 0));
}

struct Allocation {
    int file;
    size_t size;
    bool is_exported = false;
};
auto &allocations = *new std::map<void *, Allocation>;
long imports = 0;

struct SharedEvent {
    struct Progress {  // counts of its records, in memory that its importers map
        std::atomic<long> recorded, wanted, reached;
        int process;
    } *progress;
    int file;  // -1 if it is imported
    int device;
    unsigned flags;
};

// The records of this process's events that have not happened yet.
struct Record {
    SharedEvent::Progress *progress;
    long number;
    std::function<void()> advance;
};
auto &records = *new std::list<Record>;

void serve() {
    for (;; usleep(200)) {
        std::vector<std::function<void()>> wanted;
        {
            LOCKED;
            records.remove_if([](Record &record) { return record.progress->reached >= record.number; });
            for (Record &record : records)
                if (record.progress->wanted >= record.number) wanted.push_back(record.advance);
        }
        for (auto &advance : wanted) advance();
    }
}

}  // namespace

API void fakecuda_break_ipc(const char *how) {
    LOCKED;
    broken = how;
}
API long fakecuda_allocations() {
    LOCKED;
    return long(allocations.size());
}
API long fakecuda_imports() {
    LOCKED;
    return imports;
}

// A device's context is its number plus 1.
API int cuDeviceGet(int *device, int ordinal) { return *device = ordinal, ordinal < devices ? ok : invalid_value; }
API int cuDeviceGetAttribute(int *value, int attribute, int) { return *value = attribute == 75 ? 9 : 0, ok; }
API int cuDevicePrimaryCtxRetain(size_t *result, int device) { return *result = size_t(device + 1), ok; }
API int cuCtxGetCurrent(size_t *result) { return counts[calls]++, *result = size_t(context + 1), ok; }
API int cuCtxSetCurrent(size_t chosen) {
    thread_local int without_context = 0;  // the device that the runtime then takes
    if (context < 0) without_context = current;
    counts[calls]++, context = int(chosen) - 1;
    return current = chosen ? context : without_context, ok;
}

API int cuMemAlloc_v2(void **result, size_t size) {
    DRIVER_CALL(lasting | device_memory);
    LOCKED;
    if (broken == "memory") return out_of_memory;
    int file = new_file(size);
    *result = memset(mapped<char>(file, size), 0xff, std::min(size, size_t(1) << 20));  // NaN, or -1
    return allocations[*result] = {file, size}, ok;
}
API int cuMemFree_v2(void *pointer) {
    DRIVER_CALL(lasting);
    LOCKED;
    auto found = allocations.find(pointer);
    if (found == allocations.end()) return invalid_value;
    if (found->second.is_exported) die("cuMemFree of memory that another process may have open");
    munmap(pointer, found->second.size), close(found->second.file);
    return allocations.erase(found), ok;
}

API int cuIpcGetMemHandle(Handle *handle, void *pointer) {
    DRIVER_CALL(lasting | passing);
    LOCKED;
    if (broken == "export") return not_supported;
    // A pool's memory may have no handle, and for a part of an allocation CUDA would give that of the whole.
    auto found = allocations.find(pointer);
    if (found == allocations.end()) return invalid_value;
    found->second.is_exported = true;
    return *handle = {getpid(), found->second.file, found->second.size}, ok;
}
API int cuIpcOpenMemHandle_v2(void **result, Handle handle, unsigned flags) {
    DRIVER_CALL(lasting | passing);
    LOCKED;
    if (handle.process == getpid()) return invalid_context;
    if (flags != 1) return invalid_value;
    int file = broken == "open" ? -1 : broken == "wrong" ? new_file(handle.size) : open_file(handle);
    if (file < 0) return map_failed;
    return *result = mapped<char>(file, handle.size), imports++, close(file), ok;
}

API int cuEventCreate(SharedEvent **result, unsigned flags) {
    DRIVER_CALL(lasting | passing);
    int file = new_file(page);
    *result = new SharedEvent{mapped<SharedEvent::Progress>(file, page), file, current, flags};
    (*result)->progress->process = getpid();
    static std::once_flag once;
    std::call_once(once, [] { std::thread(serve).detach(); });
    return ok;
}
API int cuIpcGetEventHandle(Handle *handle, SharedEvent *event) {
    DRIVER_CALL(lasting | passing);
    if ((event->flags & 6) != 6 || event->file < 0) return invalid_handle;  // Interprocess | DisableTiming
    return *handle = {getpid(), event->file, page}, ok;
}
API int cuIpcOpenEventHandle(SharedEvent **result, Handle handle) {
    DRIVER_CALL(lasting | passing);
    LOCKED;
    if (handle.process == getpid()) return invalid_context;
    int file = broken == "event" ? -1 : open_file(handle);
    if (file < 0) return map_failed;
    *result = new SharedEvent{mapped<SharedEvent::Progress>(file, page), -1, current, 6};
    return close(file), ok;
}

API int cuEventRecord(SharedEvent *event, void *stream) {
    DRIVER_CALL(lasting | passing, stream);
    if (event->file < 0) die("recording an imported event is not emulated");
    if (event->device != current) return invalid_handle;
    auto *progress = event->progress;
    long number = progress->recorded + 1;
    auto advance = submit(stream, nullptr, [=] { return progress->reached = std::max(number, progress->reached.load()), true; });
    if (!advance) return invalid_handle;
    LOCKED;
    return records.push_back({progress, number, advance}), progress->recorded = number, ok;
}
API int cuStreamWaitEvent(void *stream, SharedEvent *event, unsigned) {
    DRIVER_CALL(lasting | passing, stream);
    auto *progress = event->progress;
    auto has_happened = [=, number = progress->recorded.load()] {  // the latest record
        if (progress->reached >= number) return true;
        if (kill(progress->process, 0)) die("waiting for an event of a process that has ended");
        for (long wanted = progress->wanted; wanted < number && !progress->wanted.compare_exchange_weak(wanted, number);) {}
        return false;
    };
    return submit(stream, nullptr, has_happened) ? ok : invalid_handle;
}
