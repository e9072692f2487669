// libnccl.so.2 for the emulated devices of CuPy and torch, as strict as nccl.h allows. See README.md.
//
// A group is one piece of work on its stream. It ends when all its messages have been received, which they are only
// while the peer's matching group is at the front of its stream.
#include <dlfcn.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <cstdio>
#include <cstring>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "../fakecuda/fault_switch.h"

#define API extern "C" __attribute__((visibility("default")))
#define LOCKED std::unique_lock<std::mutex> guard(mutex)

namespace {

enum Result { success, cuda_error, system_error, internal_error, invalid_argument, invalid_usage, remote_error, in_progress };
// As in fakenccl.py.
enum { groups, messages, bytes_sent, collectives, communicators, pending_groups, unaligned_bytes, spinning, kinds };
const size_t sizes[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2};  // by ncclDataType_t

std::mutex &mutex = *new std::mutex;  // never held while an emulator is called
std::string &broken = *new std::string(getenv("FAKENCCL_BROKEN") ? getenv("FAKENCCL_BROKEN") : "");
std::string &last_error = *new std::string;
std::atomic<double> patience_s{120};
std::atomic<double> slowdown{getenv("FAKENCCL_SLOWDOWN") ? atof(getenv("FAKENCCL_SLOWDOWN")) : 1};
std::atomic<long> counts[kinds];

double now() { return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count(); }

bool is_broken(const char *how) {
    LOCKED;
    return broken == how;
}

int fail(int result, const std::string &why) {
    LOCKED;
    return last_error = why, result;
}

// What an emulator exports for a library that launches work of its own.
struct Emulator {
    int (*current)();
    int (*is_lost)();  // whether its device has had a lasting error
    int (*device_of)(const void *address, size_t size);  // -1 unless all the bytes are on one of its devices
    char *(*reach)(const void *address);                 // valid while the work is being tried
    void *(*launch)(void *stream, int device, int (*attempt)(void *), void *work);  // null for another device's stream
    void (*advance)(void *launched);

    Emulator(const char *path, const std::string &prefix) {
        void *library = dlopen(path, RTLD_LAZY | RTLD_NOLOAD);
        auto find = [&](auto &function, const char *name) {
            *reinterpret_cast<void **>(&function) = library ? dlsym(library, (prefix + name).c_str()) : nullptr;
        };
        find(current, "get"), find(device_of, "device_of"), find(reach, "reach");
        find(launch, "launch"), find(advance, "advance"), find(is_lost, "is_lost");
    }
};

const Emulator *emulator(int number) {
    static std::atomic<const Emulator *> known[2];
    if (!known[number]) {
        Emulator found = number ? Emulator("libtorchdevice.so", "torchdevice_") : Emulator("libcuda.so.1", "fakecuda_");
        if (found.launch) known[number] = new Emulator(found);
    }
    return known[number];
}

// From one rank to another, in memory that all ranks map. The first two lines count messages.
struct Pipe {
    std::atomic<long> issued[2], wanted[2];  // [1] is the sender's
    std::atomic<long> announced, received;
    std::atomic<bool> connected[2];
    std::atomic<size_t> size, written, read;
    std::atomic<int> type;
    std::atomic<size_t> gpu;  // in the pipe from a rank to itself: a hash of its host and device
    char data[1 << 20];
};

struct Meeting {
    std::atomic<int> arrived, shared;
    alignas(64) Pipe pipes[];
};

struct Comm {
    Meeting *meeting;
    int size, rank, device;
    bool blocking;
    std::atomic<int> error{success}, aborted{0}, callers{0};
    std::thread job{};  // of a non-blocking communicator
    Pipe &pipe(int peer, bool sends) { return meeting->pipes[sends ? rank * size + peer : peer * size + rank]; }
};

// A call on a communicator. ncclCommAbort frees it, so a call during or after that crashes.
struct Use {
    Comm *comm;
    Use(Comm *used) : comm(used) {
        if (comm && (comm->callers++, comm->aborted)) crash();
    }
    ~Use() {
        if (comm) comm->callers--;
    }
    static void crash() { fputs("fakenccl: a communicator is used after ncclCommAbort has freed it\n", stderr), abort(); }
};

std::atomic<bool> was_poll;  // of the last call: repeated polls count as one

// Count a call, and return its result. An asynchronous error is stored in the communicator instead.
int result_of_call(Comm *comm) {
    was_poll = false;
    int fault = faults.of_call(passing | (comm ? asynchronous : no_fault));
    if (fault == asynchronous) comm->error = fail(remote_error, "the link has gone down");
    return fault == passing ? fail(system_error, "a system call has failed") : success;
}

// Wait on the host, where NCCL would spin; false if it does not happen.
bool await(Comm *comm, const std::function<bool()> &happened) {
    counts[spinning]++;
    for (double begin = now(); !happened() && !comm->aborted && now() < begin + patience_s;) usleep(200);
    return counts[spinning]--, happened();
}

// Do the work now, or for a non-blocking communicator on a thread. ncclCommGetAsyncError then has its result.
int run(Comm *comm, const std::function<int()> &work) {
    if (comm->blocking) return work();
    if (comm->job.joinable()) comm->job.join();
    comm->error = in_progress;
    comm->job = std::thread([=] {
        int result = work(), expected = in_progress;
        comm->error.compare_exchange_strong(expected, result);
    });
    return in_progress;
}

struct Message {
    Comm *comm;
    int peer;
    bool sends, on_device;
    char *address;
    size_t size;
    int type;
    long number = 0;
    size_t moved = 0;
    double matched = 0, due = 0;
    bool done = false;
    Pipe &pipe() const { return comm->pipe(peer, sends); }
};

struct Group {
    std::vector<Message> messages;
    std::vector<std::function<void(const Emulator &)>> afterwards;
    const Emulator *emulator = nullptr;
    void *stream = nullptr;
    int device = 0;
    std::atomic<void *> launched{nullptr};
    double began = 0;
};

// Launched and not ended. Only the first may run: NCCL does not promise that two of its kernels run at once.
auto &pending = *new std::deque<std::shared_ptr<Group>>;
auto &more_pending = *new std::condition_variable;
bool is_wanted_here = false;
thread_local int depth = 0, group_error = success;
thread_local std::shared_ptr<Group> open_group;

void go_on(Message &m, const Emulator &emulator, bool garbles) {
    Pipe &pipe = m.pipe();
    auto here = [&] { return (m.on_device ? emulator.reach(m.address) : m.address) + m.moved; };
    pipe.wanted[m.sends] = std::max(pipe.wanted[m.sends].load(), m.number + 1);
    if (pipe.received != m.number) {
        m.done = pipe.received > m.number;
    } else if (m.sends) {
        if (pipe.announced == m.number) pipe.size = m.size, pipe.type = m.type, pipe.announced++;
        if (m.moved == m.size || pipe.written != pipe.read) return;
        size_t length = std::min(m.size - m.moved, sizeof pipe.data);
        memcpy(pipe.data, here(), length);
        m.moved += length, pipe.written += length;
    } else if (pipe.announced > m.number) {
        if (pipe.size != m.size || pipe.type != m.type) {
            m.comm->error = fail(invalid_usage, "a send and its receive differ in their count or type");
            return;
        }
        if (!m.matched) m.matched = now();
        if (size_t length = pipe.written - pipe.read) {
            pipe.data[0] ^= garbles;
            memcpy(here(), pipe.data, length);
            m.moved += length, pipe.read += length;
        }
        if (m.moved == m.size && !m.due) m.due = m.matched + slowdown * (now() - m.matched);
        if ((m.done = m.due && now() >= m.due)) pipe.received++;
    }
}

// Called by the emulator when the group is at the front of its stream. Returns whether it has ended.
int attempt(void *work) {
    Group &group = *static_cast<Group *>(work);
    auto any = [&](auto is) { return std::any_of(group.messages.begin(), group.messages.end(), is); };
    if (!any([](Message &m) { return m.comm->aborted.load(); })) {
        if (LOCKED; pending.front().get() != &group) return is_wanted_here = true, false;
        if (!group.began) group.began = now();
        bool garbles = is_broken("wrong"), mute = is_broken("mute");
        for (Message &m : group.messages) {
            if (now() > group.began + patience_s && !m.done && !m.comm->error)
                m.comm->error = fail(remote_error, "deadlock: rank " + std::to_string(m.peer) + " has not matched a message");
            if (!m.done && !m.comm->error && !mute) go_on(m, *group.emulator, garbles);
        }
        if (any([](Message &m) { return !m.done; })) return false;  // after an error, until ncclCommAbort
        for (auto &action : group.afterwards) action(*group.emulator);
    }
    LOCKED;
    is_wanted_here = false, counts[pending_groups]--;
    pending.erase(std::find_if(pending.begin(), pending.end(), [&](auto &each) { return each.get() == &group; }));
    return true;
}

// The emulators run a stream only for whoever waits. This thread runs it for a peer that waits.
void serve() {
    for (;; usleep(200)) {
        LOCKED;
        more_pending.wait(guard, [] { return !pending.empty(); });
        bool wanted = is_wanted_here;
        for (auto &group : pending)
            for (const Message &m : group->messages) wanted |= m.comm->aborted || m.pipe().wanted[!m.sends] > m.number;
        std::shared_ptr<Group> first = pending.front();
        guard.unlock();
        if (wanted && first->launched) first->emulator->advance(first->launched);
    }
}

int launch(std::shared_ptr<Group> group) {
    static std::atomic<bool> busy;
    static int once = (std::thread(serve).detach(), 0);
    (void)once;
    if (group->emulator->is_lost()) return fail(cuda_error, "Cuda failure 'an illegal memory access was encountered'");
    if (busy.exchange(true)) return fail(invalid_usage, "two threads issue operations at once");
    for (Message &m : group->messages) {
        m.number = m.pipe().issued[m.sends]++;
        if (m.sends) counts[messages]++, counts[bytes_sent] += long(m.size);
        if (m.on_device && uintptr_t(m.address) % 16) counts[unaligned_bytes] += long(m.size);
    }
    busy = false;
    // The first message in each direction connects it. The host waits for the peer, and then for the peer's other peers.
    for (bool is_second : {false, true}) {
        for (Message &m : group->messages) {
            if (is_broken("hidden")) return fail(cuda_error, "Cuda failure 101 'invalid device ordinal'");
            if (!await(m.comm, [&] { return is_second ? m.pipe().connected[!m.sends].load() : m.pipe().issued[!m.sends] > 0; }))
                return m.comm->error = fail(remote_error, "deadlock: rank " + std::to_string(m.peer) + " does not connect");
        }
        for (Message &m : group->messages) m.pipe().connected[m.sends] = true;
    }
    counts[groups]++, counts[pending_groups]++;
    if (LOCKED; true) pending.push_back(group), more_pending.notify_one();
    group->launched = group->emulator->launch(group->stream, group->device, attempt, group.get());
    if (group->launched) return success;
    if (LOCKED; true) pending.pop_back(), counts[pending_groups]--;
    return fail(cuda_error, "the stream is not one of the communicator's device");
}

}  // namespace

API int ncclGroupStart() { return depth++, success; }
API int ncclGroupEnd() {
    if (!depth) return fail(invalid_usage, "ncclGroupEnd without ncclGroupStart");
    if (--depth) return success;
    std::shared_ptr<Group> group = std::move(open_group);
    if (group_error || !group) return std::exchange(group_error, success);  // one failed call discards the whole group
    Use use(group->messages[0].comm);
    if (int result = result_of_call(use.comm)) return result;
    return run(use.comm, [=] { return launch(group); });
}

namespace {

// Add a call on these bytes of the communicator's device to the open group.
int add_to_group(Comm *comm, void *stream, const void *address, size_t size, const std::function<void(Group &)> &add) {
    if (!comm) return fail(invalid_argument, "no such communicator");
    Use use(comm);
    if (comm->error == in_progress) return fail(invalid_argument, "the previous operation has not returned ncclSuccess");
    if (comm->error) return comm->error;
    if (int result = result_of_call(comm)) return result;
    if (is_broken("launch")) return fail(system_error, "the network is down");
    for (int number = 0; number < 2; number++) {
        const Emulator *found = emulator(number);
        if (!found || found->device_of(address, size) != comm->device) continue;
        if (!open_group) open_group = std::make_shared<Group>();
        Group &group = *open_group;
        if (group.emulator && (group.emulator != found || group.stream != stream))
            return fail(invalid_usage, "a group on several streams is not emulated");
        group.emulator = found, group.stream = stream, group.device = comm->device;
        return add(group), success;
    }
    return fail(invalid_argument, "the buffer does not lie on the communicator's device");
}

// Join the open group, or be one.
int join(Comm *comm, void *stream, const void *address, size_t size, const std::function<void(Group &)> &add) {
    ncclGroupStart();
    int result = add_to_group(comm, stream, address, size, add);
    if (result) group_error = result;
    int ended = ncclGroupEnd();
    return result ? result : ended;
}

int transfer(bool sends, const void *address, size_t count, unsigned type, int peer, Comm *comm, void *stream) {
    if (type > 9 || peer < 0 || (comm && peer >= comm->size)) return fail(invalid_argument, "no such type or peer");
    return join(comm, stream, address, count * sizes[type], [&](Group &group) {
        group.messages.push_back({comm, peer, sends, true, (char *)address, count * sizes[type], int(type)});
    });
}

struct Bfloat16 {
    uint16_t bits;
    Bfloat16(float value) {
        uint32_t all;
        memcpy(&all, &value, 4), bits = uint16_t((all + 0x7fff + (all >> 16 & 1)) >> 16);
    }
    operator float() const {
        float value;
        uint32_t all = uint32_t(bits) << 16;
        return memcpy(&value, &all, 4), value;
    }
};

template <class T> void reduce(char *into, const std::vector<std::string> &terms, int op) {
    for (size_t n = 0; n < terms[0].size() / sizeof(T); n++) {
        auto term = [&](size_t rank) { return reinterpret_cast<const T *>(terms[rank].data())[n]; };
        T total = term(0);
        for (size_t rank = 1; rank < terms.size(); rank++) {
            T other = term(rank);
            total = op == 1 ? T(total * other) : op == 2 ? std::max(total, other) : op == 3 ? std::min(total, other) : T(total + other);
        }
        reinterpret_cast<T *>(into)[n] = op == 4 ? T(total / T(int(terms.size()))) : total;
    }
}

decltype(&reduce<float>) reducers[] = {reduce<int8_t>, reduce<uint8_t>, reduce<int32_t>, reduce<uint32_t>, reduce<int64_t>,
                                       reduce<uint64_t>, reduce<_Float16>, reduce<float>, reduce<double>, reduce<Bfloat16>};
const int ALL = -1, NO_OP = -1;

// The sources send each target `count` elements: all the same ones, or if `scatters` each its own. A target reduces what
// it gets, or without an op puts it side by side.
int collective(const void *from, void *to, size_t count, unsigned type, int op, int source, int target, bool scatters,
               Comm *comm, void *stream) {
    if (!comm || type > 9 || op > 4 || source >= comm->size || target >= comm->size)
        return fail(invalid_argument, "no such communicator, type, operation or root");
    if (!count) return success;
    size_t size = count * sizes[type], sources = source == ALL ? size_t(comm->size) : 1;
    bool gives = source == ALL || source == comm->rank, gets = target == ALL || target == comm->rank;
    int result = success, kind = int(type) + 16 * (op + 2);
    counts[collectives]++, ncclGroupStart();
    if (gives)
        result = join(comm, stream, from, size * (scatters ? size_t(comm->size) : 1), [&](Group &group) {
            for (int peer = 0; peer < comm->size; peer++)
                if (target == ALL || target == peer)
                    group.messages.push_back({comm, peer, true, true, (char *)from + scatters * size_t(peer) * size, size, kind});
        });
    if (gets && !result)
        result = join(comm, stream, to, size * (op == NO_OP ? sources : 1), [&](Group &group) {
            auto terms = std::make_shared<std::vector<std::string>>(sources, std::string(size, 0));
            for (size_t n = 0; n < sources; n++)
                group.messages.push_back({comm, source == ALL ? int(n) : source, false, false, (*terms)[n].data(), size, kind});
            group.afterwards.push_back([=](const Emulator &emulator) {
                if (op != NO_OP) return reducers[type](emulator.reach(to), *terms, op);
                for (size_t n = 0; n < sources; n++) memcpy(emulator.reach(to) + n * size, (*terms)[n].data(), size);
            });
        });
    int ended = ncclGroupEnd();
    return result ? result : ended;
}

struct UniqueId {
    int process, file;
    char unused[120];
};

struct Config {  // the start of ncclConfig_t
    size_t size;
    unsigned magic, version;
    int blocking;
};

int meet(Comm *comm, UniqueId id) {
    int size = comm->size;
    if (int result = result_of_call(nullptr)) return result;
    if (is_broken("init")) return fail(system_error, "no network interface was found");
    if (is_broken("silent")) return await(comm, [] { return false; }), fail(system_error, "timed out");
    size_t nbytes = sizeof(Meeting) + sizeof(Pipe) * size_t(size * size);
    int file = open(("/proc/" + std::to_string(id.process) + "/fd/" + std::to_string(id.file)).c_str(), O_RDWR | O_CLOEXEC);
    if (file < 0 || comm->rank < 0 || comm->rank >= size || ftruncate(file, off_t(nbytes)))
        return fail(invalid_argument, "no such id or rank");
    auto *meeting = comm->meeting = static_cast<Meeting *>(mmap(nullptr, nbytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0));
    close(file);
    char host[256] = "";
    gethostname(host, sizeof host - 1);
    auto gpu_of = [&](int rank) -> auto & { return meeting->pipes[rank * size + rank].gpu; };
    gpu_of(comm->rank) = std::hash<std::string>()(host + (" " + std::to_string(comm->device)));
    meeting->shared |= is_broken("shared"), meeting->arrived++;
    if (!await(comm, [&] { return meeting->arrived == size; })) return fail(remote_error, "a rank has not called ncclCommInitRank");
    for (int rank = 0; rank < size; rank++)
        for (int other = 0; other < rank; other++)
            if (meeting->shared || gpu_of(rank) == gpu_of(other))
                return fail(invalid_usage, "Duplicate GPU detected : rank " + std::to_string(other) + " and rank " +
                                               std::to_string(rank) + " both on one CUDA device");
    return success;
}

}  // namespace

API int ncclSend(const void *from, size_t count, unsigned type, int peer, Comm *comm, void *stream) {
    return transfer(true, from, count, type, peer, comm, stream);
}
API int ncclRecv(void *to, size_t count, unsigned type, int peer, Comm *comm, void *stream) {
    return transfer(false, to, count, type, peer, comm, stream);
}
API int ncclAllReduce(const void *from, void *to, size_t count, unsigned type, int op, Comm *comm, void *stream) {
    return collective(from, to, count, type, op, ALL, ALL, false, comm, stream);
}
API int ncclReduce(const void *from, void *to, size_t count, unsigned type, int op, int root, Comm *comm, void *stream) {
    return collective(from, to, count, type, op, ALL, root, false, comm, stream);
}
API int ncclReduceScatter(const void *from, void *to, size_t count, unsigned type, int op, Comm *comm, void *stream) {
    return collective(from, to, count, type, op, ALL, ALL, true, comm, stream);
}
API int ncclBroadcast(const void *from, void *to, size_t count, unsigned type, int root, Comm *comm, void *stream) {
    return collective(from, to, count, type, NO_OP, root, ALL, false, comm, stream);
}
API int ncclAllGather(const void *from, void *to, size_t count, unsigned type, Comm *comm, void *stream) {
    return collective(from, to, count, type, NO_OP, ALL, ALL, false, comm, stream);
}

API int ncclGetVersion(int *version) { return *version = 22703, success; }
API int ncclGetUniqueId(UniqueId *id) {
    if (int result = result_of_call(nullptr)) return result;
    return *id = {getpid(), memfd_create("fakenccl", MFD_CLOEXEC), {}}, success;
}

API int ncclCommInitRankConfig(Comm **made, int size, UniqueId id, int rank, Config *config) {
    if (config && config->magic != 0xcafebeef) return fail(invalid_argument, "ncclConfig_t argument not initialized");
    Comm *comm = *made = new Comm{nullptr, size, rank, 0, !config || config->blocking};
    for (int number = 0; number < 2; number++)  // CUDA has one current device, and each emulator its own
        if (emulator(number)) comm->device = std::max(comm->device, emulator(number)->current());
    int result = run(comm, [=] { return meet(comm, id); });
    return counts[communicators] += result == success || result == in_progress, result;
}
API int ncclCommInitRank(Comm **made, int size, UniqueId id, int rank) {
    return ncclCommInitRankConfig(made, size, id, rank, nullptr);
}
API int ncclCommAbort(Comm *comm) {
    if (!comm) return success;
    if (comm->aborted.exchange(1) || comm->callers) Use::crash();
    if (comm->job.joinable()) comm->job.join();
    return counts[communicators]--, success;
}
API int ncclCommGetAsyncError(Comm *comm, int *error) {
    Use use(comm);
    if (comm && !was_poll.exchange(true) && faults.of_call(asynchronous)) comm->error = fail(remote_error, "the link has gone down");
    return comm ? (*error = comm->error, success) : fail(invalid_argument, "no such communicator");
}
API const char *ncclGetErrorString(unsigned result) {
    const char *texts[] = {"no error", "unhandled cuda error", "unhandled system error", "internal error",
                           "invalid argument", "invalid usage", "remote process exited or there was a network error",
                           "NCCL operation in progress"};
    return result < 8 ? texts[result] : "unknown result code";
}
API const char *ncclGetLastError(Comm *) {
    thread_local std::string copy;
    LOCKED;
    return (copy = last_error).c_str();
}

API long fakenccl_count(int which) { return counts[which]; }
API void fakenccl_break(const char *how) {
    LOCKED;
    broken = how;
}
API void fakenccl_arm(int fault, long n) { was_poll = false, faults.arm(fault, n); }
API int fakenccl_has_struck() { return faults.has_struck(); }
API double fakenccl_slowdown(double factor) { return slowdown.exchange(factor); }
API double fakenccl_patience(double seconds) { return patience_s.exchange(seconds); }
