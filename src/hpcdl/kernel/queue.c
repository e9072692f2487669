/* Queues: the runs of one rank in a node's shared memory. Each run is posted, compared and executed, in order.

   A rank writes only its own flags, with release; the others read them with acquire. The GIL guards the lists. While
   one thread executes the first run without the GIL, `busy` keeps other threads from executing. */
#include "kernel.h"

#include <sched.h>
#include <stdatomic.h>
#include <structmember.h>
#ifdef __linux__
#include <linux/futex.h>
#include <sys/syscall.h>
#endif

/* As in instructions.py. */
enum { ARRIVED = 0, COMPARED = 128, POSTS = 256, REFUSED = 2560, ASLEEP = 2688, SLOTS = 4096 };
enum { ROOM = 64, STAGE_BITS = 28, POST_BYTES = 32 };

/* A rank that waits yields its core every SPIN_NS. If that takes long, another process wanted the core, perhaps the very
   rank that is waited for: then it yields after each poll. A scheduler may let some yields return at once, so only
   CALM_YIELDS of those in a row end that. */
#define CALM_YIELDS 8
_Thread_local int crowded;

typedef struct {
    PyObject_HEAD
    Py_buffer memory;
    Py_ssize_t rank, size, part_bytes, slot_bytes;
    unsigned long long started, compared_by_all;
    Run *first, *last, *to_post, *to_compare;
    unsigned turn; /* how many barriers were passed */
    int64_t overslept_ns; /* when a long sleep last ended without the first rank's post */
    bool busy, refused;
} Queue;

int64_t now_ns(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * INT64_C(1000000000) + time.tv_nsec;
}

int64_t yield_core(int64_t time) {
    sched_yield();
    int64_t yielded = now_ns();
    crowded = yielded - time > CROWDED_NS ? CALM_YIELDS : Py_MAX(0, crowded - 1);
    return yielded;
}

/* ---- flags */

static _Atomic uint64_t *flag(const Queue *self, Py_ssize_t rank, size_t offset) {
    return (_Atomic uint64_t *)((char *)self->memory.buf + rank * self->part_bytes + offset);
}

static uint64_t load(const Queue *self, Py_ssize_t rank, size_t offset) {
    return atomic_load_explicit(flag(self, rank, offset), memory_order_acquire);
}

static void store(const Queue *self, size_t offset, uint64_t value) {
    atomic_store_explicit(flag(self, self->rank, offset), value, memory_order_release);
}

static bool has_work(const Run *run) { return run->routine || run->cargo; }

static size_t post_of(const Run *run) { return POSTS + POST_BYTES * (run->number % ROOM); }

/* Wait until a flag of every other rank has reached a value. A long wait releases the GIL into *thread. */
static bool await(const Queue *self, size_t offset, uint64_t value, int64_t patience_ns, PyThreadState **thread) {
    int64_t since = 0, yielded = 0, polls = 0;
    for (Py_ssize_t rank = 0; rank < self->size; rank++)
        while (rank != self->rank && (int64_t)(load(self, rank, offset) - value) < 0) { /* flags wrap round */
            if (patience_ns <= 0) return false;
            if (++polls < 64) continue; /* reading the clock takes as long as these */
            int64_t time = now_ns();
            if (!since) since = yielded = time;
            if (time - since >= patience_ns) return false;
            if (!crowded && time - yielded < SPIN_NS) continue;
            if (!*thread) *thread = PyEval_SaveThread();
            yielded = yield_core(time);
        }
    return true;
}

/* ---- the three steps of a run; each returns whether anything moved */

static bool post(Queue *self) {
    Run *run = self->to_post;
    if (!run) return false;
    if (run->number > self->compared_by_all + ROOM) {
        self->compared_by_all = UINT64_MAX;
        for (Py_ssize_t rank = 0; rank < self->size; rank++) {
            uint64_t compared = load(self, rank, COMPARED);
            self->compared_by_all = Py_MIN(self->compared_by_all, compared);
        }
        if (run->number > self->compared_by_all + ROOM) return false;
    }
    store(self, post_of(run) + 8, run->lowest);
    store(self, post_of(run) + 16, run->highest);
    store(self, post_of(run), run->number);
    self->to_post = run->next;
    return true;
}

static bool compare(Queue *self) {
    Run *run = self->to_compare;
    if (run == self->to_post || !await(self, post_of(run), run->number, 0, NULL)) return false;
    for (Py_ssize_t rank = 0; rank < self->size; rank++) {
        if (rank == self->rank) continue;
        uint64_t lowest = load(self, rank, post_of(run) + 8), highest = load(self, rank, post_of(run) + 16);
        run->lowest = Py_MIN(run->lowest, lowest);
        run->highest = Py_MAX(run->highest, highest);
    }
    store(self, COMPARED, run->number);
    run->met_ns = now_ns();
    if (!has_work(run)) run->state = run->lowest == run->highest ? DONE : DIFFERENT;
    self->to_compare = run->next;
    return true;
}

static Slots slots_at(const Queue *self, unsigned turn) {
    char *first = (char *)self->memory.buf + SLOTS + turn % 2 * self->slot_bytes;
    bool swapped = self->size == 2 && turn & 2;
    return swapped ? (Slots){first + self->part_bytes, -self->part_bytes} : (Slots){first, self->part_bytes};
}

/* Whether any rank has refused direct copies in this run, or before. One that is ahead may have in a later run. */
static bool is_refused(const Queue *self, const Run *run) {
    for (Py_ssize_t rank = 0; rank < self->size; rank++)
        if (load(self, rank, REFUSED) - 1 < run->number) return true;
    return false;
}

/* Reach the run's next barrier, unless it waits there already. Return whether all ranks have, in the same call. */
static bool pass_barrier(Queue *self, Run *run, bool agreed, int64_t patience_ns, PyThreadState **thread) {
    if (!run->waiting) store(self, ARRIVED, (run->number << STAGE_BITS) + ++run->stage);
    run->waiting = !agreed || !await(self, ARRIVED, (run->number << STAGE_BITS) + run->stage, patience_ns, thread);
    self->turn += !run->waiting;
    return !run->waiting;
}

static bool execute_stages(Queue *self, Run *run, int64_t patience_ns) {
    bool agreed = run->met_ns != 0, moved = false;
    PyThreadState *thread = NULL;
    self->busy = true;
    for (int64_t until = 0; !run->executed;) {
        if (!run->waiting) {
            Slots written = slots_at(self, self->turn), read = slots_at(self, self->turn - 1);
            int state = run->stages(run->cargo, run->stage, written, read, &thread);
            run->highest += state == DIFFERENT; /* as if a rank had come with another code */
            moved = true;
            if ((run->executed = state != PENDING)) break;
        }
        if (!pass_barrier(self, run, agreed, patience_ns, &thread)) break;
        moved = true;
        if (run->stage > 2 && now_ns() > (until = until ? until : now_ns() + SLICE_NS)) break;
    }
    if (thread) PyEval_RestoreThread(thread);
    self->busy = false;
    return moved;
}

static bool execute(Queue *self, Run *run, int64_t patience_ns) {
    const Routine *routine = run->routine->direct && !self->refused ? run->routine->direct : run->routine;
    bool agreed = run->met_ns != 0, moved = false;
    if (run->executed || (run->waiting && !agreed)) return false;
    PyThreadState *thread = NULL;
    int64_t until = run->routine->chunks > 1 ? now_ns() + SLICE_NS : 0;
    self->busy = true;
    while (run->chunk < routine->chunks) {
        if (run->instruction == routine->count) {
            run->instruction = 0;
            run->chunk++;
            if (routine != run->routine && is_refused(self, run)) {
                self->refused = true;
                routine = run->routine;
                run->chunk = 0;
            }
            if (until && moved && now_ns() > until) break;
            continue;
        }
        const Instruction *instruction = &routine->instructions[run->instruction];
        if (instruction->operands) {
            if (!thread && routine->work_bytes > LONG_WORK_BYTES) thread = PyEval_SaveThread();
            Slots written = slots_at(self, self->turn), read = slots_at(self, self->turn - 1);
            if ((instruction->how < PULL || !is_refused(self, run)) &&
                !execute_move(routine, instruction, run->chunk, run->views, written, read))
                store(self, REFUSED, run->number);
        } else if (instruction->chunk < 0 || instruction->chunk == run->chunk) {
            moved |= !run->waiting;
            if (!pass_barrier(self, run, agreed, patience_ns, &thread)) break;
        }
        run->instruction++;
        moved = true;
    }
    if (thread) PyEval_RestoreThread(thread);
    self->busy = false;
    run->executed = run->chunk == routine->chunks;
    return moved;
}

/* ---- the queue */

static void release(Run *run) {
    if (run->routine) release_buffers(&run->routine->needs, run->views);
    Py_CLEAR(run->routine);
    Py_CLEAR(run->cargo);
}

static void drop_first(Queue *self) {
    Run *run = self->first;
    if (!(self->first = run->next)) self->last = NULL;
    release(run); /* may run Python code, so the list is in order by now */
    Py_DECREF(run);
}

static bool retire(Queue *self) {
    Run *run = self->first;
    if (!run || self->busy || !run->met_ns) return false;
    if (has_work(run) && run->lowest == run->highest && !run->executed) return false;
    run->state = run->lowest == run->highest ? DONE : DIFFERENT;
    drop_first(self);
    return true;
}

/* Wait for what keeps the next run from being compared: room to post it, or the other ranks' posts. */
static bool await_posts(Queue *self, int64_t patience_ns) {
    const Run *run = self->to_compare;
    PyThreadState *thread = NULL;
    bool there = run == self->to_post ? await(self, COMPARED, run->number - ROOM, patience_ns, &thread)
                                      : await(self, post_of(run), run->number, patience_ns, &thread);
    if (thread) PyEval_RestoreThread(thread);
    return there;
}

bool queue_work(PyObject *object, const Run *awaited, int64_t patience_ns) {
    Queue *self = (Queue *)object;
    for (bool moved = false;;) {
        while (post(self) || compare(self) || retire(self)) moved = true;
        Run *run = self->first;
        if (awaited->state != PENDING || !run || self->busy) return moved;
        bool agreed = run->met_ns != 0;
        if (has_work(run)) moved |= (run->routine ? execute : execute_stages)(self, run, patience_ns);
        if (agreed && !run->executed) return moved;
        if (!run->met_ns && !await_posts(self, patience_ns)) return moved;
    }
}

static Run *append(Queue *self, Run *run, uint64_t lowest, uint64_t highest) {
    run->number = ++self->started;
    run->lowest = lowest;
    run->highest = highest;
    Py_INCREF(run); /* for the list */
    *(self->last ? &self->last->next : &self->first) = run;
    self->last = run;
    if (!self->to_post) self->to_post = run;
    if (!self->to_compare) self->to_compare = run;
    queue_work((PyObject *)self, run, 0);
    return run;
}

PyObject *queue_append(PyObject *object, uint64_t lowest, uint64_t highest, Routine *routine, PyObject *buffers) {
    Queue *self = (Queue *)object;
    if (routine && (routine->slots > self->size || routine->slot_bytes > self->slot_bytes))
        return PyErr_Format(PyExc_ValueError, "the routine needs %zd slots of %zd bytes, the queue has %zd of %zd",
                            routine->slots, routine->slot_bytes, self->size, self->slot_bytes);
    Run *run = (Run *)RunType.tp_alloc(&RunType, routine ? routine->needs.count : 0);
    if (!run || (routine && acquire_buffers(&routine->needs, buffers, run->views))) {
        Py_XDECREF(run);
        return NULL;
    }
    Py_XINCREF(routine);
    run->routine = routine;
    return (PyObject *)append(self, run, lowest, highest);
}

PyObject *queue_append_cargo(PyObject *queue, uint64_t lowest, uint64_t highest, Cargo *cargo, Stage *stages) {
    Run *run = (Run *)RunType.tp_alloc(&RunType, 0);
    if (!run) return NULL;
    run->cargo = (Cargo *)Py_NewRef((PyObject *)cargo);
    run->stages = stages;
    return (PyObject *)append((Queue *)queue, run, lowest, highest);
}

/* A scheduler gives a rank that yields its fair share of the core all the same. So a rank that waits for the node's
   first rank, while that one makes the call's messages, sleeps. Only the time depends on being woken. */
static void futex(const Queue *self, const Run *run, bool waits, long value, const struct timespec *limit) {
#ifdef __linux__
    syscall(SYS_futex, flag(self, 0, post_of(run)), waits ? FUTEX_WAIT : FUTEX_WAKE, value, limit, NULL, 0);
#else
    (void)self, (void)run, (void)waits, (void)value, (void)limit;
#endif
}

/* A time limit that ends before the scheduler's next tick makes the kernel program its timer twice, which in a virtual
   machine is a sixth of a short call. So the limit is longer than a tick. But a rank does not serve MPI while it sleeps:
   once it has not been woken, it keeps to the caller's limit for a while. */
enum { LONG_SLEEP_NS = 5000000, SHORT_SLEEPS_NS = 20 * LONG_SLEEP_NS };

void queue_sleep(PyObject *object, const Run *run, int64_t ns) {
    Queue *self = (Queue *)object;
    if (!self->rank || run->met_ns || run != self->first) return;
    crowded--; /* so that it finds out again */
    store(self, ASLEEP, 1);
    atomic_thread_fence(memory_order_seq_cst);
    uint64_t posted = load(self, 0, post_of(run));
    if (posted != run->number) {
        bool is_long = now_ns() - self->overslept_ns > SHORT_SLEEPS_NS;
        Py_BEGIN_ALLOW_THREADS
        futex(self, run, true, (uint32_t)posted, &(struct timespec){.tv_nsec = is_long ? LONG_SLEEP_NS : ns});
        Py_END_ALLOW_THREADS
        if (is_long && load(self, 0, post_of(run)) != run->number) self->overslept_ns = now_ns();
    }
    store(self, ASLEEP, 0);
}

void queue_wake(PyObject *object, const Run *run) {
    const Queue *self = (Queue *)object;
    if (self->rank) return;
    atomic_thread_fence(memory_order_seq_cst);
    for (Py_ssize_t rank = 1; rank < self->size; rank++)
        if (load(self, rank, ASLEEP)) return futex(self, run, false, INT_MAX, NULL);
}

bool queue_is_empty(PyObject *queue) { return !((Queue *)queue)->first; }

static PyObject *queue_start(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    if (count != 4 || (args[1] != Py_None && !Py_IS_TYPE(args[1], &RoutineType)))
        return PyErr_Format(PyExc_TypeError, "start takes a code, a routine or None, buffers and nanoseconds");
    unsigned long long code = PyLong_AsUnsignedLongLongMask(args[0]);
    long long patience_ns = PyErr_Occurred() ? 0 : PyLong_AsLongLong(args[3]);
    if (PyErr_Occurred()) return NULL;
    PyObject *run = queue_append(self, code, code, args[1] == Py_None ? NULL : (Routine *)args[1], args[2]);
    if (run && patience_ns) queue_work(self, (Run *)run, patience_ns);
    return run;
}

static PyObject *queue_advance(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    if (count != 2 || !Py_IS_TYPE(args[0], &RunType))
        return PyErr_Format(PyExc_TypeError, "advance takes a run and nanoseconds");
    long long patience_ns = PyLong_AsLongLong(args[1]);
    return PyErr_Occurred() ? NULL : PyBool_FromLong(queue_work(self, (Run *)args[0], patience_ns));
}

static PyObject *queue_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords)) {
    Queue *self = (Queue *)type->tp_alloc(type, 0);
    if (!self) return NULL;
    this_process = getpid();
    if (PyArg_ParseTuple(args, "w*nnnn", &self->memory, &self->rank, &self->size, &self->part_bytes, &self->slot_bytes)) {
        /* The last part may be cut short after its slots: two queues can take turns in one memory. */
        if (0 <= self->rank && self->rank < self->size && SLOTS <= self->part_bytes && 0 <= self->slot_bytes &&
            self->slot_bytes <= (self->part_bytes - SLOTS) / 2 && SLOTS + 2 * self->slot_bytes <= self->memory.len &&
            self->size - 1 <= (self->memory.len - SLOTS - 2 * self->slot_bytes) / self->part_bytes &&
            ((uintptr_t)self->memory.buf | self->part_bytes) % 8 == 0)
            return (PyObject *)self;
        PyErr_Format(PyExc_ValueError, "%zd bytes do not hold %zd aligned parts of %zd with two slots of %zd",
                     self->memory.len, self->size, self->part_bytes, self->slot_bytes);
    }
    Py_DECREF(self);
    return NULL;
}

static void queue_free(PyObject *object) {
    Queue *self = (Queue *)object;
    while (self->first) drop_first(self);
    PyBuffer_Release(&self->memory);
    Py_TYPE(object)->tp_free(object);
}

PyTypeObject QueueType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "hpcdl.kernel._native.Queue",
    .tp_basicsize = sizeof(Queue),
    .tp_new = queue_new,
    .tp_dealloc = queue_free,
    .tp_methods = (PyMethodDef[]){
        {"start", (PyCFunction)(void (*)(void))queue_start, METH_FASTCALL, NULL},
        {"advance", (PyCFunction)(void (*)(void))queue_advance, METH_FASTCALL, NULL},
        {0},
    },
    .tp_members = (PyMemberDef[]){{"started", T_ULONGLONG, offsetof(Queue, started), READONLY, NULL}, {0}},
};

PyTypeObject RunType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "hpcdl.kernel._native.Run",
    .tp_basicsize = sizeof(Run),
    .tp_itemsize = sizeof(Py_buffer),
    .tp_members = (PyMemberDef[]){
        {"state", T_INT, offsetof(Run, state), READONLY, NULL},
        {"lowest", T_ULONGLONG, offsetof(Run, lowest), READONLY, NULL},
        {"highest", T_ULONGLONG, offsetof(Run, highest), READONLY, NULL},
        {"met_ns", T_LONGLONG, offsetof(Run, met_ns), READONLY, NULL},
        {0},
    },
};
