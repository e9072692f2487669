/* The first steps of a call whose plan is cached, which in Python take longer than a small collective itself: read the
   arrays' signature, find the plan, start it at the port, and record the operation. It decides nothing; any call that
   it does not recognise is left untouched. runtime/host/shortcut.py has the contract. */
#include "kernel.h"

#include "dlpack.h"
#include "ndarray.h"

#define NAMES(X) X(shortcut) X(dtype) X(itemsize) X(keep) X(private) X(tolist)
#define DECLARE(name) static PyObject *name##_name;
NAMES(DECLARE)

static PyObject *scalar_type, *dtype_names, *op_names, *tensor_types, *record, *readers, *get_frame, *new_scratch;

PyObject *configure_shortcut(PyObject *Py_UNUSED(module), PyObject *args) {
#define INTERN(name) if (!(name##_name = PyUnicode_InternFromString(#name))) return NULL;
    NAMES(INTERN)
    Py_INCREF(args); /* for good */
    if (!PyArg_ParseTuple(args, "OO!O!O!O!OO!OO", &array_type, &PyType_Type, &scalar_type, &PyDict_Type, &dtype_names,
                          &PyDict_Type, &op_names, &PyDict_Type, &tensor_types, &record, &PyList_Type, &readers, &get_frame,
                          &new_scratch))
        return NULL;
    Py_RETURN_NONE;
}

enum { MOST_AXES = 4 }; /* of a call that is remembered */

typedef struct {
    PyObject *dtype; /* NumPy's or torch's */
    Py_ssize_t ndim, shape[MOST_AXES];
} Form;

typedef struct {
    PyObject *dtype, *buffer;
    PyObject *names; /* borrowed; those of the dtypes */
    PyObject *mark;  /* borrowed; tells a tensor's library that it has changed */
    const Py_ssize_t *shape;
    Py_ssize_t ndim, elements;
    uintptr_t low; /* 0 for a scalar, which overlaps nothing */
    bool is_read_only;
    long order; /* 0 for C order */
} Seen;

static void forget(Seen *seen) {
    Py_XDECREF(seen->dtype);
    Py_XDECREF(seen->buffer);
}

static void see_array(const NdArray *x, Seen *seen) {
    *seen = (Seen){Py_NewRef(x->dtype), Py_NewRef((PyObject *)x), dtype_names, NULL, x->shape, x->ndim, 1, (uintptr_t)x->data, false, 0};
    for (int axis = 0; axis < x->ndim; axis++) seen->elements *= x->shape[axis];
}

enum { MOST_PERMUTED_AXES = 7 }; /* as in arrays/host.py */

/* As Layout.order in arrays/host.py, for an array that is not in C order. `step` is the stride of adjacent elements. */
static long order_of(const Seen *seen, const Py_ssize_t *strides, Py_ssize_t step) {
    long order = 0;
    for (Py_ssize_t filled = 1; filled != seen->elements;) {
        int axis = 0;
        while (axis < seen->ndim && (seen->shape[axis] < 2 || strides[axis] != filled * step)) axis++;
        if (axis == seen->ndim || seen->ndim > MOST_PERMUTED_AXES) return 0;
        order = 8 * order + axis + 1;
        filled *= seen->shape[axis];
    }
    return order;
}

/* Its buffer is its memory, which only the caller keeps alive. */
static bool see_permuted_array(const NdArray *x, Seen *seen) {
    PyObject *size = PyObject_GetAttr(x->dtype, itemsize_name);
    Py_ssize_t itemsize = size ? PyLong_AsSsize_t(size) : -1;
    Py_XDECREF(size);
    if (itemsize < 1 || !(seen->order = order_of(seen, x->strides, itemsize))) return false;
    Py_SETREF(seen->buffer, PyMemoryView_FromMemory(x->data, seen->elements * itemsize, seen->is_read_only ? PyBUF_READ : PyBUF_WRITE));
    return seen->buffer != NULL;
}

/* A masked array is known by its name, as importing numpy.ma would slow every start. */
const NdArray *unmasked_array(PyObject *x) {
    PyObject *bases = Py_TYPE(x)->tp_mro;
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(bases); i++) {
        if (PyTuple_GET_ITEM(bases, i) == array_type) return (NdArray *)x;
        if (!strcmp(((PyTypeObject *)PyTuple_GET_ITEM(bases, i))->tp_name, "MaskedArray")) break;
    }
    return NULL;
}

PyObject *dtype_of_scalar(PyObject *x) {
    return PyObject_TypeCheck(x, (PyTypeObject *)scalar_type) ? PyObject_GetAttr(x, dtype_name) : NULL;
}

PyObject *const *tensor_type_of(PyObject *x) {
    PyObject *type = PyDict_GetItemWithError(tensor_types, (PyObject *)Py_TYPE(x));
    return type && PyTuple_Check(type) && PyTuple_GET_SIZE(type) == TENSOR_FIELDS ? PySequence_Fast_ITEMS(type) : NULL;
}

const DLExchange *dlpack_of(PyObject *const *type) {
    const DLExchange *exchange = PyCapsule_GetPointer(type[EXCHANGE], "dlpack_exchange_api");
    return exchange && exchange->major == 1 && exchange->describe && sizeof(Py_ssize_t) == sizeof(int64_t) ? exchange : NULL;
}

static bool see_tensor(PyObject *x, PyObject *const *type, Seen *seen) {
    const DLExchange *exchange = dlpack_of(type);
    if (!exchange) return false;
    PyObject *lazy = PyObject_CallOneArg(type[IS_LAZY], x);
    seen->dtype = lazy == Py_False ? PyObject_GetAttr(x, dtype_name) : NULL;
    Py_XDECREF(lazy);
    DLTensor tensor;
    if (!seen->dtype || !PyDict_GetItemWithError(type[DTYPES], seen->dtype)) return false;
    if (exchange->describe(x, &tensor) || tensor.device_type != DL_CPU || !tensor.data) return false;
    int64_t elements = 1;
    bool is_in_c_order = true;
    for (int axis = tensor.ndim - 1; axis >= 0; elements *= tensor.shape[axis--])
        if (tensor.strides && tensor.shape[axis] > 1 && tensor.strides[axis] != elements) is_in_c_order = false;
    uintptr_t low = (uintptr_t)tensor.data + tensor.byte_offset;
    PyObject *buffer = PyMemoryView_FromMemory((char *)low, elements * (tensor.type_bits / 8), PyBUF_WRITE);
    *seen = (Seen){seen->dtype, buffer, type[DTYPES], type[MARK], (const Py_ssize_t *)tensor.shape, tensor.ndim, elements, low, false, 0};
    return buffer && (is_in_c_order || (seen->order = order_of(seen, (const Py_ssize_t *)tensor.strides, 1)));
}

/* Whether x fills a block of host memory. If not, an error may be set. */
static bool see(PyObject *x, Seen *seen) {
    const NdArray *array = plain_array(x);
    if (array) return see_array(array, seen), true;
    PyObject *const *type = tensor_type_of(x);
    if (type) return see_tensor(x, type, seen);
    if ((array = unmasked_array(x))) {
        see_array(array, seen);
        seen->is_read_only = !is_writable(array);
        return is_contiguous(array) || see_permuted_array(array, seen);
    }
    PyObject *dtype = dtype_of_scalar(x);
    if (dtype) *seen = (Seen){dtype, Py_NewRef(x), dtype_names, .elements = 1, .is_read_only = true};
    return dtype != NULL;
}

/* The ranges are the values of a dict. */
static bool is_within(uintptr_t address, PyObject *ranges) {
    PyObject *range;
    for (Py_ssize_t position = 0; PyDict_Next(ranges, &position, NULL, &range);)
        if (PyLong_AsSize_t(PyTuple_GET_ITEM(range, 0)) <= address && address < PyLong_AsSize_t(PyTuple_GET_ITEM(range, 1)))
            return true;
    return false;
}

enum { PORT, CACHE, COLLECTIVE, X, OP, ALGORITHM, OUT, ROOT, PATIENCE, COUNTS, ARGUMENTS }; /* the last is optional */
enum { WORK, ABOUT, CODE, FORM_FIELDS };
enum { WRITES, ANSWER, KEEPS_ORDER, UNLESS, UNTIL, BLOCKING, STARTED = BLOCKING + FORM_FIELDS, FIELDS = STARTED + FORM_FIELDS }; /* of Compiled.shortcut */

/* For a call whose scratch cannot be a spare one, as many are in flight. Python tells all ranks of a lack of memory. */
static PyObject *with_new_scratch(PyObject *x, PyObject *out, Py_ssize_t bytes) {
    PyObject *buffers = Py_BuildValue("OON", x, out, PyObject_CallFunction(new_scratch, "n", bytes));
    if (!buffers && PyErr_ExceptionMatches(PyExc_MemoryError)) PyErr_Clear();
    return buffers;
}

/* The buffers of a call. A program's scratch is the port's last spare one; if that is too short, Python gets another. */
PyObject *buffers_for(Port *port, PyObject *work, PyObject *x, PyObject *out) {
    const Needs *needs = Py_IS_TYPE(work, &ProgramType) ? &((Program *)work)->needs : NULL;
    if (!needs || needs->count <= SCRATCH || !needs->of[SCRATCH].bytes) return PyTuple_Pack(2, x, out);
    Py_ssize_t last = PyList_Check(port->spare) ? PyList_GET_SIZE(port->spare) - 1 : -1;
    if (last < 0 || PyObject_Length(PyList_GET_ITEM(port->spare, last)) < needs->of[SCRATCH].bytes) return NULL;
    PyObject *scratch = PyList_GET_ITEM(port->spare, last);
    Py_SET_SIZE(port->spare, last); /* takes the list's reference; PyList_SetSlice would free its storage */
    PyObject *buffers = PyTuple_Pack(3, x, out, scratch);
    Py_DECREF(scratch);
    return buffers;
}

static PyObject *calling_frame(long frames) {
    PyObject *depth = PyLong_FromLong(frames), *frame = depth ? PyObject_CallOneArg(get_frame, depth) : NULL;
    Py_XDECREF(depth);
    return frame;
}

static PyObject *keep_operation(Entry entry) {
    PyObject *operation = as_operation(entry), *kept = operation ? PyObject_CallMethodOneArg(record, keep_name, operation) : NULL;
    if (!kept) Py_CLEAR(operation);
    Py_XDECREF(kept);
    return operation;
}

/* Each new reference goes into `owned`, to be dropped at the end. */
#define OWN(name, value) PyObject *name = *owned++ = (value); if (!name) return NULL

static PyObject *start(const Call *call, PyObject **owned, bool *begun) {
    OWN(caller, calling_frame(call->run ? 1 : 2));

    *begun = true;
    Entry entry = {.number = call->run ? call->number : (long long)call->port->started + 1, .run = call->run, .began_ns = now_ns()};
    OWN(started, port_begin(call->port, call->code, call->work, call->buffers, call->cargo, call->tag, call->patience_ns));
    Outcome outcome = outcome_of(started);
    bool is_traced = PyList_GET_SIZE(readers); /* then Python adds a cargo's bytes to the operation */
    bool ended = call->patience_ns && outcome.state == DONE && !(is_traced && call->cargo);
    if (ended && call->mark) {
        OWN(targets, PyTuple_Pack(1, call->marked));
        OWN(marked, PyObject_CallOneArg(call->mark, targets));
    }
    entry.about = Py_NewRef(call->about);
    entry.met_ns = call->run ? 0 : outcome.met_ns;
    entry.ended_ns = ended ? now_ns() : 0;
    locate(&entry, (PyFrameObject *)caller);
    PyObject *answer = call->answer ? call->answer : Py_True;
    if (ended && !is_traced) return remember(entry), Py_NewRef(answer);
    OWN(operation, keep_operation(entry));
    return ended ? Py_NewRef(answer) : PyTuple_Pack(4, call->plan, call->buffers, operation, started);
}

enum { OPERATION_ABOUT, OPERATION_NUMBER, OPERATION_CHECKED = 7 }; /* as in diagnostics/record.py */

static bool set_field(PyObject *operation, Py_ssize_t field, PyObject *value) { return value && !PyList_SetItem(operation, field, value); }

/* Like `start`, for a step of an operation that the caller has recorded, and will end. */
static PyObject *start_step(const Call *call, PyObject **owned, bool *begun) {
    *begun = true;
    if (!set_field(call->operation, OPERATION_ABOUT, Py_NewRef(call->about)) ||
        !set_field(call->operation, OPERATION_NUMBER, PyLong_FromUnsignedLongLong(call->port->started + 1)))
        return NULL;
    OWN(started, port_begin(call->port, call->code, call->work, call->buffers, call->cargo, call->tag, call->patience_ns));
    Outcome outcome = outcome_of(started);
    if (outcome.state != DONE || call->cargo) return PyTuple_Pack(4, call->plan, call->buffers, call->operation, started);
    if (call->mark) {
        OWN(targets, PyTuple_Pack(1, call->marked));
        OWN(marked, PyObject_CallOneArg(call->mark, targets));
    }
    return set_field(call->operation, OPERATION_CHECKED, PyLong_FromLongLong(outcome.met_ns)) ? Py_NewRef(Py_True) : NULL;
}

PyObject *start_call(const Call *call, bool *begun) {
    PyObject *owned[6] = {0}, *result = call->operation ? start_step(call, owned, begun) : start(call, owned, begun);
    for (int i = 0; owned[i]; i++) Py_DECREF(owned[i]);
    return result;
}

/* ---- recent calls, by the identity of their arguments: to build and hash a signature would double the overhead */

enum { KEPT_ARGUMENTS = 5, RECENT_BITS = 5 };

typedef struct {
    PyObject *arguments[KEPT_ARGUMENTS];
    Form x, out;
    Py_hash_t counts;
} Key;

typedef struct {
    Key key;
    PyObject *objects; /* a tuple: the plan, its shortcut, the counts, and what the key points to */
    Py_ssize_t itemsize;
} Recent;

static Recent recent[1 << RECENT_BITS];

PyObject *forget_shortcuts(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(args)) {
    for (int i = 0; i < COUNT(recent); i++) Py_CLEAR(recent[i].objects);
    Py_RETURN_NONE;
}

static Form form_of(const Seen *seen) {
    Form form = {seen->dtype, seen->ndim, {0}};
    for (int axis = 0; axis < MOST_AXES; axis++) form.shape[axis] = axis < seen->ndim ? seen->shape[axis] : 0;
    return form;
}

static Recent *place_of(const Key *key, Py_ssize_t elements) {
    uint64_t hash = (uintptr_t)key->x.dtype + elements + key->counts;
    for (int i = 0; i < KEPT_ARGUMENTS; i++) hash = (hash ^ (uintptr_t)key->arguments[i]) * UINT64_C(0x9E3779B97F4A7C15);
    return &recent[hash >> (64 - RECENT_BITS)];
}

static PyObject *shape_of(const Seen *seen) {
    PyObject *shape = seen->buffer ? PyTuple_New(seen->ndim) : Py_NewRef(Py_None);
    for (Py_ssize_t axis = 0; shape && axis < seen->ndim; axis++) {
        PyObject *length = PyLong_FromSsize_t(seen->shape[axis]);
        if (length) PyTuple_SET_ITEM(shape, axis, length);
        else Py_CLEAR(shape);
    }
    return shape;
}

/* Returns counts as a tuple, if they are integers in a list, a tuple or a NumPy array. Floats would match integers. */
static PyObject *tuple_of(PyObject *counts) {
    PyObject *numbers = (PyObject *)Py_TYPE(counts) == array_type ? PyObject_CallMethodNoArgs(counts, tolist_name) : Py_NewRef(counts);
    PyObject *tuple = numbers && (PyList_CheckExact(numbers) || PyTuple_CheckExact(numbers)) ? PyTuple_New(Py_SIZE(numbers)) : NULL;
    for (Py_ssize_t i = 0; tuple && i < PyTuple_GET_SIZE(tuple); i++) {
        PyObject *count = i < Py_SIZE(numbers) ? PyNumber_Index(PySequence_Fast_GET_ITEM(numbers, i)) : NULL;
        if (count) PyTuple_SET_ITEM(tuple, i, count);
        else Py_CLEAR(tuple);
    }
    Py_XDECREF(numbers);
    return tuple;
}

/* Returns the name of one of mpi4py's operations, which cannot be hashed, and anything else as it is. */
static PyObject *name_of(PyObject *op) {
    PyObject *name, *theirs;
    for (Py_ssize_t position = 0; !PyUnicode_CheckExact(op) && PyDict_Next(op_names, &position, &name, &theirs);)
        if (theirs == op) return name;
    return op;
}

enum { LOOKED_UP = 6 };
enum { PRIVATE = 1 }; /* in a call's code, as in comm/start_and_wait.py */

/* Returns the objects of a Recent from the cache of plans. It owns LOOKED_UP references. */
static PyObject *look_up(PyObject *const *args, const Seen *x, const Seen *out, PyObject *counts, Py_ssize_t *itemsize,
                         PyObject **owned) {
    PyObject *name = PyDict_GetItemWithError(x->names, x->dtype);
    if (!name || (out->buffer && PyDict_GetItemWithError(out->names, out->dtype) != name)) return NULL;
    OWN(shape, shape_of(x));
    OWN(out_shape, shape_of(out));
    OWN(signature, PyTuple_Pack(9, args[COLLECTIVE], name, shape, out_shape, name_of(args[OP]), args[ALGORITHM], args[ROOT],
                                counts, private_name));
    OWN(compiled, Py_XNewRef(PyDict_GetItemWithError(args[CACHE], signature)));
    OWN(entry, PyObject_GetAttr(compiled, shortcut_name));
    OWN(size, PyObject_GetAttr(x->dtype, itemsize_name));
    if (!PyTuple_Check(entry) || PyTuple_GET_SIZE(entry) != FIELDS || (*itemsize = PyLong_AsSsize_t(size)) < 0) return NULL;
    return PyTuple_Pack(7, compiled, entry, counts, args[CACHE], signature, x->dtype, out->buffer ? out->dtype : Py_None);
}

static PyObject *start_cached(PyObject *operation, PyObject *const *args, Seen *x, Seen *out, PyObject **owned, bool *begun) {
    bool in_place = args[OUT] == Py_None;
    long long patience_ns = PyLong_AsLongLong(args[PATIENCE]);
    if (patience_ns < 0 || !Py_IS_TYPE(args[PORT], &PortType) || !see(args[X], x) || (!in_place && !see(args[OUT], out)))
        return NULL;
    PyObject *counts = args[COUNTS];
    if (counts != Py_None && !(counts = *owned++ = tuple_of(counts))) return NULL;
    Key key = {{args[CACHE], args[COLLECTIVE], args[OP], args[ALGORITHM], args[ROOT]}, form_of(x), form_of(out),
               counts == Py_None ? 0 : PyObject_Hash(counts)};
    Recent *place = place_of(&key, x->elements);
    bool has_key = x->ndim <= MOST_AXES && out->ndim <= MOST_AXES;
    bool is_recent = has_key && place->objects && !memcmp(&place->key, &key, sizeof key);
    if (is_recent && counts != PyTuple_GET_ITEM(place->objects, 2))
        is_recent = PyObject_RichCompareBool(counts, PyTuple_GET_ITEM(place->objects, 2), Py_EQ) == 1;
    Py_ssize_t itemsize = place->itemsize;
    PyObject *objects = is_recent ? Py_NewRef(place->objects) : look_up(args, x, out, counts, &itemsize, owned);
    if (!objects) return NULL;
    owned += is_recent ? 0 : LOOKED_UP;
    *owned++ = objects;
    if (has_key && !is_recent) {
        if (place->objects) *owned++ = place->objects;
        *place = (Recent){key, Py_NewRef(objects), itemsize};
    }
    PyObject **fields = PySequence_Fast_ITEMS(PyTuple_GET_ITEM(objects, 1));
    PyObject **form = fields + (patience_ns ? BLOCKING : STARTED);
    if (!in_place && x->low < out->low + out->elements * itemsize && out->low < x->low + x->elements * itemsize) return NULL;
    if (PyDict_GET_SIZE(fields[UNLESS]) && is_within(x->low, fields[UNLESS])) return NULL;
    if (fields[UNTIL] != Py_None && patience_ns && ((Port *)args[PORT])->started + 1 >= PyLong_AsUnsignedLongLongMask(fields[UNTIL]))
        return NULL;
    const Seen *target = in_place ? x : out;
    if (target->is_read_only && fields[WRITES] == Py_True) return NULL;
    PyObject *code = form[CODE];
    if (x->order != target->order || (x->order && fields[KEEPS_ORDER] != Py_True)) return NULL;
    if (x->order && !(code = *owned++ = PyLong_FromUnsignedLongLong(PyLong_AsUnsignedLongLongMask(code) - PRIVATE + x->order))) return NULL;
    PyObject *buffers = buffers_for((Port *)args[PORT], form[WORK], x->buffer, target->buffer);
    if (!buffers && !patience_ns && !PyErr_Occurred() && PyObject_Length(((Port *)args[PORT])->spare) == 0)
        buffers = with_new_scratch(x->buffer, target->buffer, ((Program *)form[WORK])->needs.of[SCRATCH].bytes);
    if (!(*owned++ = buffers)) return NULL;
    Call call = {(Port *)args[PORT], PyTuple_GET_ITEM(objects, 0), form[WORK], form[ABOUT], code, buffers,
                 .mark = fields[WRITES] == Py_True ? target->mark : NULL, .marked = args[in_place ? X : OUT],
                 .answer = fields[ANSWER], .operation = operation, .patience_ns = patience_ns, .tag = patience_ns ? 0 : BY_NUMBER};
    return operation ? start_step(&call, owned, begun) : start(&call, owned, begun);
}

/* Python explains an unusual argument. Other errors, such as a signal handler's, are passed on. */
bool is_left_to_python(void) {
    if (PyErr_Occurred() && !PyErr_ExceptionMatches(PyExc_ValueError) && !PyErr_ExceptionMatches(PyExc_TypeError) &&
        !PyErr_ExceptionMatches(PyExc_RuntimeError) && !PyErr_ExceptionMatches(PyExc_BufferError))
        return false;
    PyErr_Clear();
    return true;
}

static PyObject *conclude(PyObject *result, PyObject **owned, bool begun) {
    for (int i = 0; owned[i]; i++) Py_DECREF(owned[i]);
    return result || begun || !is_left_to_python() ? result : Py_NewRef(Py_None);
}

static PyObject *try_cached(PyObject *operation, PyObject *const *args, Py_ssize_t count) {
    if (count < COUNTS || count > ARGUMENTS || !get_frame)
        return PyErr_Format(PyExc_TypeError, "shortcut takes %d or %d arguments, after configure_shortcut", COUNTS, ARGUMENTS);
    PyObject *all[ARGUMENTS] = {[COUNTS] = Py_None};
    for (Py_ssize_t i = 0; i < count; i++) all[i] = args[i];
    Seen x = {0}, out = {0};
    PyObject *owned[20] = {0};
    bool begun = false;
    PyObject *result = start_cached(operation, all, &x, &out, owned, &begun);
    forget(&x);
    forget(&out);
    return conclude(result, owned, begun);
}

PyObject *shortcut(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) { return try_cached(NULL, args, count); }

PyObject *shortcut_for(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    return try_cached(count ? args[0] : NULL, args + 1, count - 1);
}

PyObject *shortcut_check(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    if (count != 3 || !get_frame || !PyTuple_Check(args[1]) || PyTuple_GET_SIZE(args[1]) != 3)
        return PyErr_Format(PyExc_TypeError, "shortcut_check takes a port, a prepared call and nanoseconds");
    PyObject *owned[16] = {0}, **prepared = PySequence_Fast_ITEMS(args[1]), *result = NULL;
    bool begun = false;
    long long patience_ns = PyLong_AsLongLong(args[2]);
    if (patience_ns > 0 && Py_IS_TYPE(args[0], &PortType) && (*owned = buffers_for((Port *)args[0], prepared[0], Py_None, Py_None)))
        result = start(&(Call){(Port *)args[0], args[1], prepared[0], prepared[1], prepared[2], *owned, .patience_ns = patience_ns},
                       owned + 1, &begun);
    return conclude(result, owned, begun);
}

PyObject *start_plan(PyObject *const *args) {
    PyObject *owned[6] = {0}, **bound = PySequence_Fast_ITEMS(args[0]);
    Call call = {(Port *)bound[0], args[0], bound[1], args[1], Py_None, bound[2], .tag = PyLong_AsLong(bound[3]),
                 .number = PyLong_AsLongLong(args[2]), .run = PyLong_AsLongLong(args[3]), .patience_ns = PyLong_AsLongLong(args[4])};
    bool begun = false;
    PyObject *result = !get_frame || PyErr_Occurred() || !Py_IS_TYPE(bound[0], &PortType) ? NULL : start(&call, owned, &begun);
    return conclude(result, owned, begun);
}
