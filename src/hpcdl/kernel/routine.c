/* Routines: instructions read once from Python, checked against the buffers of each run, and executed. */
#include "kernel.h"

#include "ndarray.h"

#include <sys/uio.h>

static const char *const TYPES[] = {"float16", "bfloat16", "float32", "float64", "int8", "int16", "int32", "int64",
                                    "uint8", "uint16", "uint32", "uint64", "bool", "complex64", "complex128"};
static const Py_ssize_t ITEMSIZES[] = {2, 2, 4, 8, 1, 2, 4, 8, 1, 2, 4, 8, 1, 8, 16};
static const char *const OPS[] = {"sum", "prod", "min", "max", "band", "bor", "bxor", "land", "lor", "lxor"};

/* Offsets and lengths up to here cannot overflow when they are added and multiplied by an item size. */
#define MAX_LENGTH (PY_SSIZE_T_MAX / 64)
/* A move's sources are listed on the stack. */
#define MAX_SOURCES 4096

PyObject *array_type;
pid_t this_process; /* set with each queue, to spare a system call */

/* What EXPOSE writes into a slot. */
typedef struct {
    pid_t process;
    struct iovec memory;
} Exposed;

static int invalid(const char *what, PyObject *value) {
    PyErr_Format(PyExc_ValueError, "not %s: %R", what, value);
    return -1;
}

static int find(PyObject *name, const char *const *names, int count, const char *what) {
    for (int i = 0; i < count; i++)
        if (!PyUnicode_CompareWithASCIIString(name, names[i])) return i;
    return invalid(what, name);
}

static bool is_length(Py_ssize_t value) { return 0 <= value && value <= MAX_LENGTH; }

int add_need(Needs *needs, Py_ssize_t buffer, Need more) {
    if (buffer >= needs->count) {
        Need *of = PyMem_Realloc(needs->of, (buffer + 1) * sizeof(Need));
        if (!of) return PyErr_NoMemory(), -1;
        for (needs->of = of; needs->count <= buffer; needs->count++) of[needs->count] = (Need){0, false};
    }
    needs->of[buffer].bytes = Py_MAX(needs->of[buffer].bytes, more.bytes);
    needs->of[buffer].written |= more.written;
    return 0;
}

int add_needs(Needs *needs, const Needs *more) {
    for (Py_ssize_t i = 0; i < more->count; i++)
        if (add_need(needs, i, more->of[i])) return -1;
    return 0;
}

static int read_operand(Routine *self, PyObject *given, const Instruction *move, Operand *operand, bool written) {
    Py_ssize_t length = move->length;
    int buffer, wide;
    if (!PyTuple_Check(given)) return invalid("an operand", given);
    if (!PyArg_ParseTuple(given, "inp", &buffer, &operand->offset, &wide)) return -1;
    if ((length && !is_length(operand->offset)) || (wide && self->type > BF16)) return invalid("an operand", given);
    operand->buffer = buffer;
    operand->wide = wide;
    operand->itemsize = wide ? 4 : ITEMSIZES[self->type];
    if (!length) return 0;
    self->work_bytes += (double)(length * operand->itemsize);
    if (buffer < 0) {
        self->slots = Py_MAX(self->slots, -operand->buffer);
        Py_ssize_t bytes = Py_MIN(length, self->chunk) * operand->itemsize;
        if (move->how >= EXPOSE) bytes = sizeof(Exposed);
        self->slot_bytes = Py_MAX(self->slot_bytes, operand->offset + bytes);
        return 0;
    }
    return add_need(&self->needs, buffer, (Need){operand->offset + length * operand->itemsize, written});
}

static int read_instruction(Routine *self, PyObject *given, Instruction *to) {
    if (!PyTuple_Check(given)) return invalid("an instruction", given);
    if (PyTuple_GET_SIZE(given) == 1) {
        self->has_barrier = true;
        return PyArg_ParseTuple(given, "n", &to->chunk) ? 0 : -1;
    }
    PyObject *target, *sources;
    if (!PyArg_ParseTuple(given, "OO!nni", &target, &PyTuple_Type, &sources, &to->length, &to->divisor, &to->how))
        return -1;
    Py_ssize_t count = PyTuple_GET_SIZE(sources);
    if (count < 1 || count > MAX_SOURCES || !is_length(to->length) || to->divisor < 1) return invalid("a move", given);
    to->sources = (int)count;
    if (!(to->operands = PyMem_Calloc(count + 1, sizeof(Operand)))) return PyErr_NoMemory(), -1;
    for (int i = 0; i <= count; i++)
        if (read_operand(self, i ? PyTuple_GET_ITEM(sources, i - 1) : target, to, &to->operands[i], !i)) return -1;
    if (PLAIN <= to->how && to->how <= STREAM) return 0;
    bool one_slot = to->operands[to->how == PULL].buffer < 0 && to->operands[to->how != PULL].buffer >= 0;
    return EXPOSE <= to->how && to->how <= PUSH && count == 1 && one_slot ? 0 : invalid("a move", given);
}

/* A run acquires its buffers once, for whichever of the two routines it executes. */
static int adopt(Routine *self, PyObject *given) {
    Routine *direct = (Routine *)given;
    if (!Py_IS_TYPE(given, &RoutineType) || direct->chunks != 1 || direct->needs.count > self->needs.count)
        return invalid("a routine of one chunk on the same buffers", given);
    if (add_needs(&self->needs, &direct->needs)) return -1;
    self->slots = Py_MAX(self->slots, direct->slots);
    self->slot_bytes = Py_MAX(self->slot_bytes, direct->slot_bytes);
    self->direct = (Routine *)Py_NewRef(given);
    return 0;
}

static int read_routine(Routine *self, PyObject *args) {
    PyObject *given, *type_name, *op_name, *direct = Py_None;
    int type, op, failed = 0;
    if (!PyArg_ParseTuple(args, "OUUnn|O", &given, &type_name, &op_name, &self->chunk, &self->chunks, &direct)) return -1;
    if ((type = find(type_name, TYPES, COUNT(TYPES), "a type")) < 0) return -1;
    if ((op = find(op_name, OPS, COUNT(OPS), "a reduction")) < 0) return -1;
    if (self->chunk < 1 || self->chunks < 1 || self->chunks > MAX_LENGTH / self->chunk)
        return invalid("a routine of at least one chunk", args);
    self->type = type;
    self->op = op;
    PyObject *all = PySequence_Tuple(given);
    if (!all) return -1;
    if ((self->instructions = PyMem_Calloc(PyTuple_GET_SIZE(all), sizeof(Instruction))))
        self->count = PyTuple_GET_SIZE(all);
    else
        failed = (PyErr_NoMemory(), -1);
    for (Py_ssize_t i = 0; i < self->count && !failed; i++)
        failed = read_instruction(self, PyTuple_GET_ITEM(all, i), &self->instructions[i]);
    Py_DECREF(all);
    return failed || direct == Py_None ? failed : adopt(self, direct);
}

static PyObject *routine_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords)) {
    PyObject *self = type->tp_alloc(type, 0);
    if (self && read_routine((Routine *)self, args)) Py_CLEAR(self);
    return self;
}

static void routine_free(PyObject *object) {
    Routine *self = (Routine *)object;
    for (Py_ssize_t i = 0; i < self->count; i++) PyMem_Free(self->instructions[i].operands);
    PyMem_Free(self->instructions);
    PyMem_Free(self->needs.of);
    Py_XDECREF(self->direct);
    Py_TYPE(object)->tp_free(object);
}

void release_buffers(const Needs *needs, Py_buffer *views) {
    for (Py_ssize_t i = 0; i < needs->count; i++) PyBuffer_Release(&views[i]);
}

static int get_buffer(PyObject *object, Py_buffer *view, bool written) {
    const NdArray *array = plain_array(object);
    int last = array ? array->ndim - 1 : -1;
    if (last < 0 || array->shape[last] < 2) return PyObject_GetBuffer(object, view, written ? PyBUF_WRITABLE : 0);
    *view = (Py_buffer){.buf = array->data, .obj = Py_NewRef(object), .len = array->strides[last], .itemsize = 1};
    for (int axis = 0; axis <= last; axis++) view->len *= array->shape[axis];
    return 0;
}

/* The views are zeroed. Buffers that no instruction uses are not looked at. */
int acquire_buffers(const Needs *needs, PyObject *buffers, Py_buffer *views) {
    if (!PyTuple_Check(buffers) || PyTuple_GET_SIZE(buffers) < needs->count) {
        PyErr_Format(PyExc_ValueError, "the routine needs a tuple of %zd buffers", needs->count);
        return -1;
    }
    for (Py_ssize_t i = 0; i < needs->count; i++) {
        Need need = needs->of[i];
        if (!need.bytes) continue;
        if (!get_buffer(PyTuple_GET_ITEM(buffers, i), &views[i], need.written)) {
            if (views[i].len >= need.bytes) continue;
            PyErr_Format(PyExc_ValueError, "buffer %zd has %zd bytes, and needs %zd", i, views[i].len, need.bytes);
        }
        release_buffers(needs, views);
        return -1;
    }
    return 0;
}

/* Copy between this process and the memory that another has exposed in a slot, if the system allows it. */
static bool copy_directly(bool push, char *mine, const char *slot, size_t bytes) {
    Exposed theirs;
    memcpy(&theirs, slot, sizeof theirs);
    size_t done = 0;
#ifdef __linux__
    while (done < bytes && theirs.memory.iov_len == bytes) { /* a call copies 2 GiB at most */
        struct iovec here = {mine + done, bytes - done}, there = {(char *)theirs.memory.iov_base + done, bytes - done};
        ssize_t copied = (push ? process_vm_writev : process_vm_readv)(theirs.process, &here, 1, &there, 1, 0);
        if (copied <= 0) break;
        done += copied;
    }
#else
    (void)push, (void)mine;
#endif
    return done == bytes;
}

/* NumPy's long arrays begin 16 bytes into a cache line: unless the start is peeled off, every store touches two. */
static void reduce_aligned(const Routine *self, const Instruction *move, Array *arrays, size_t length) {
    size_t head = length < 8192 ? 0 : -(uintptr_t)arrays[0].at % 64 / move->operands[0].itemsize;
    if (head) reduce((Reduction){arrays[0], arrays + 1, move->sources, head, move->divisor, self->type, self->op, 0});
    for (int i = 0; i <= move->sources; i++) arrays[i].at += head * move->operands[i].itemsize;
    reduce((Reduction){arrays[0], arrays + 1, move->sources, length - head, move->divisor, self->type, self->op, 0});
}

/* Returns false if a direct copy was refused. Needs no GIL. */
bool execute_move(const Routine *self, const Instruction *move, Py_ssize_t chunk, const Py_buffer *views, Slots written,
                  Slots read) {
    Py_ssize_t first = chunk * self->chunk, length = Py_MIN(self->chunk, move->length - first);
    if (length <= 0) return true;
    Array arrays[move->sources + 1];
    for (int i = 0; i <= move->sources; i++) {
        Operand operand = move->operands[i];
        Slots slots = i || move->how == PUSH ? read : written;
        char *base = operand.buffer >= 0 ? (char *)views[operand.buffer].buf + first * operand.itemsize
                                         : slots.first + ~operand.buffer * slots.stride;
        arrays[i] = (Array){base + operand.offset, operand.wide};
    }
    size_t bytes = length * move->operands[0].itemsize;
    if (move->how == PULL) return copy_directly(false, arrays[0].at, arrays[1].at, bytes);
    if (move->how == PUSH) return copy_directly(true, arrays[1].at, arrays[0].at, bytes);
    if (move->how == EXPOSE) {
        Exposed mine = {this_process, {arrays[1].at, bytes}};
        memcpy(arrays[0].at, &mine, sizeof mine);
    } else if (move->sources > 1 || move->divisor > 1 || arrays[0].wide != arrays[1].wide)
        reduce_aligned(self, move, arrays, length);
    else if (arrays[0].at == arrays[1].at)
        return true;
    else if (move->how == PREFETCH)
        instruction_set->prefetching_copy(arrays[0].at, arrays[1].at, bytes);
    else if (move->how == STREAM)
        streaming_copy(arrays[0].at, arrays[1].at, bytes);
    else
        memmove(arrays[0].at, arrays[1].at, bytes);
    return true;
}

/* For a routine without barriers and slots. */
void execute_routine(const Routine *self, const Py_buffer *views) {
    PyThreadState *thread = self->work_bytes > LONG_WORK_BYTES ? PyEval_SaveThread() : NULL;
    for (Py_ssize_t chunk = 0; chunk < self->chunks; chunk++)
        for (Py_ssize_t i = 0; i < self->count; i++)
            execute_move(self, &self->instructions[i], chunk, views, (Slots){NULL, 0}, (Slots){NULL, 0});
    if (thread) PyEval_RestoreThread(thread);
}

static PyObject *routine_run(PyObject *object, PyObject *buffers) {
    Routine *self = (Routine *)object;
    if (self->has_barrier || self->slots)
        return PyErr_Format(PyExc_ValueError, "a routine with barriers or slots needs a queue");
    Py_buffer *views = PyMem_Calloc(self->needs.count, sizeof(Py_buffer));
    if (!views) return PyErr_NoMemory();
    int failed = acquire_buffers(&self->needs, buffers, views);
    if (!failed) {
        execute_routine(self, views);
        release_buffers(&self->needs, views);
    }
    PyMem_Free(views);
    return failed ? NULL : Py_NewRef(Py_None);
}

PyTypeObject RoutineType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "hpcdl.kernel._native.Routine",
    .tp_basicsize = sizeof(Routine),
    .tp_new = routine_new,
    .tp_dealloc = routine_free,
    .tp_methods = (PyMethodDef[]){{"run", routine_run, METH_O, NULL}, {0}},
};
