// CUDA IPC between processes, with its restrictions. Part of fakecuda.cpp.
//
// An exported allocation or event lies in a memfd, which others open through /proc. Work is still done as late as
// possible: a stream that waits for another process's event asks for it, and a thread of that process does the work.

namespace {

enum { map_failed = 205, already_used_context = 201 };
const size_t page = 4096;

struct Handle {
    int process, file;
    size_t size;
    unsigned char unused[48] = {0xff};  // a real handle may hold any byte
};

// FAKECUDA_IPC, or fakecuda_break_ipc: "export", "open" or "event" fails there; "wrong" opens memory with other data.
std::string broken = getenv("FAKECUDA_IPC") ? getenv("FAKECUDA_IPC") : "";

struct Export {
    int file;
    std::atomic<long> *importers;  // in a page after the data
};
struct Import {
    ino_t inode;
    int references;
    std::atomic<long> *importers;
};
auto &exports = *new std::map<void *, Export>;
auto &imports = *new std::map<void *, Import>;

int new_file(size_t size) {
    int file = memfd_create("fakecuda", MFD_CLOEXEC);
    if (file < 0 || ftruncate(file, off_t(size))) die("no memfd for IPC");
    return file;
}
int open_file(const Handle &handle) {
    return open(("/proc/" + std::to_string(handle.process) + "/fd/" + std::to_string(handle.file)).c_str(), O_RDWR | O_CLOEXEC);
}
template <class T> T *map_page(int file, size_t offset) {
    return static_cast<T *>(mmap(nullptr, page, PROT_READ | PROT_WRITE, MAP_SHARED, file, off_t(offset)));
}
void map_over(void *address, size_t size, int file) {
    mmap(address, size, open_to_host ? PROT_READ | PROT_WRITE : PROT_NONE, MAP_SHARED | MAP_FIXED, file, 0);
}

void before_free(void *pointer) {
    if (imports.count(pointer)) die("cudaFree of imported memory");
    auto found = exports.find(pointer);
    if (found == exports.end()) return;
    if (*found->second.importers) die("cudaFree of memory that another process has not closed");
    close(found->second.file), exports.erase(found);
}

// The records of this process's exported events that have not happened yet.
struct Record {
    Progress *progress;
    long number;
    Task task;
};
auto &records = *new std::list<Record>;

void serve() {
    for (auto record = records.begin(); record != records.end();) {
        if (record->progress->wanted >= record->number) advance(record->task, 1 << 30);
        record = record->task->done ? records.erase(record) : std::next(record);
    }
}

Task record_exported(Event &event, Stream *stream) {
    if (event.imported) die("recording an imported event is not emulated");
    Progress *progress = event.progress;
    long number = ++progress->recorded;
    Task task = enqueue(stream, 0, [=] { progress->reached = std::max(number, progress->reached.load()); });
    records.push_back({progress, number, task});
    return task;
}

// What is done when the event's latest record has happened in its process.
Task latest_record(const Event &event) {
    Progress *progress = event.progress;
    if (progress->destroyed) die("an imported event is used after its exporter has destroyed it");
    Task task = std::make_shared<Work>(Work{{}, nullptr, 0});
    task->ready = [=, number = progress->recorded.load()] {
        if (progress->reached >= number) return true;
        if (kill(progress->process, 0)) die("waiting for an event of a process that has ended");
        progress->wanted = std::max(number, progress->wanted.load());
        return false;
    };
    return task;
}

}  // namespace

API void fakecuda_break_ipc(const char *how) {
    LOCKED;
    broken = how;
}
API long fakecuda_imports() {
    LOCKED;
    return long(imports.size());
}
API long fakecuda_exports() {
    LOCKED;
    return long(exports.size());
}

API int cudaIpcGetMemHandle(Handle *handle, void *pointer) {
    MAY_FAIL(lasting | passing);
    LOCKED;
    int d = device_of(pointer);
    if (broken == "export") return fail(not_supported);
    // CUDA would give the handle of the whole allocation, and the peer would read at the wrong place.
    if (d < 0 || !all[d].taken.count(static_cast<char *>(pointer)) || imports.count(pointer)) return fail(invalid_value);
    size_t size = all[d].taken[static_cast<char *>(pointer)];
    if (!exports.count(pointer)) {
        int file = new_file(size + page);
        open_only(1u << d);
        if (write(file, pointer, size) != ssize_t(size)) die("no room for IPC memory");
        open_only(0);
        map_over(pointer, size, file);
        exports[pointer] = {file, map_page<std::atomic<long>>(file, size)};
    }
    return *handle = {getpid(), exports[pointer].file, size}, ok;
}

API int cudaIpcOpenMemHandle(void **result, Handle handle, unsigned flags) {
    MAY_FAIL(lasting | passing);
    LOCKED;
    if (handle.process == getpid()) return fail(already_used_context);
    if (flags != 1) return fail(invalid_value);
    int file = broken == "open" ? -1 : open_file(handle);
    struct stat status;
    if (file < 0 || fstat(file, &status)) return fail(map_failed);
    for (auto &[address, import] : imports)
        if (import.inode == status.st_ino && device_of(address) == current)
            return import.references++, *result = address, close(file), ok;
    *result = allocate(current, handle.size);
    if (broken != "wrong") map_over(*result, handle.size, file);
    imports[*result] = {status.st_ino, 1, map_page<std::atomic<long>>(file, handle.size)};
    return ++*imports[*result].importers, close(file), ok;
}

API int cudaIpcCloseMemHandle(void *pointer) {
    MAY_FAIL(lasting);
    LOCKED;
    auto found = imports.find(pointer);
    if (found == imports.end()) return fail(invalid_value);
    if (--found->second.references) return ok;
    // Nothing is waited for: a pending copy then reads zeros.
    auto &taken = all[device_of(pointer)].taken;
    mmap(pointer, taken[static_cast<char *>(pointer)], open_to_host ? PROT_READ | PROT_WRITE : PROT_NONE,
         MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
    --*found->second.importers, munmap(found->second.importers, page);
    return taken.erase(static_cast<char *>(pointer)), imports.erase(found), ok;
}

API int cudaIpcGetEventHandle(Handle *handle, Event *event) {
    MAY_FAIL(lasting | passing);
    LOCKED;
    if ((event->flags & 6) != 6 || event->imported) return fail(invalid_handle);  // Interprocess | DisableTiming
    if (!event->progress) {
        event->progress = map_page<Progress>(event->file = new_file(page), 0);
        event->progress->process = getpid();
    }
    static std::once_flag once;
    std::call_once(once, [] {
        std::thread([] {
            for (;; usleep(200)) {
                LOCKED;
                serve();
            }
        }).detach();
    });
    return *handle = {getpid(), event->file, page}, ok;
}

API int cudaIpcOpenEventHandle(Event **result, Handle handle) {
    MAY_FAIL(lasting | passing);
    LOCKED;
    if (handle.process == getpid()) return fail(already_used_context);
    int file = broken == "event" ? -1 : open_file(handle);
    if (file < 0) return fail(map_failed);
    *result = new Event{2, nullptr, map_page<Progress>(file, 0), -1, true};
    return close(file), ok;
}
