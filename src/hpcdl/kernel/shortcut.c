/* The first steps of a call whose plan is cached, which in Python take longer than a small collective itself: read the
   arrays' signature, find the plan, start it at the port, and record the operation. It decides nothing; any call that
   it does not recognise is left untouched. runtime/shortcut.py has the contract. */
#include "kernel.h"

#include "dlpack.h"

#define NAMES(X) X(shortcut) X(dtype) X(keep) X(private)
#define DECLARE(name) static PyObject *name##_name;
NAMES(DECLARE)

static PyObject *array_type, *dtype_names, *tensor_types, *record, *readers, *get_frame;

PyObject *configure_shortcut(PyObject *Py_UNUSED(module), PyObject *args) {
#define INTERN(name) if (!(name##_name = PyUnicode_InternFromString(#name))) return NULL;
    NAMES(INTERN)
    Py_INCREF(args); /* for good */
    if (!PyArg_ParseTuple(args, "OO!O!OO!O", &array_type, &PyDict_Type, &dtype_names, &PyDict_Type, &tensor_types,
                          &record, &PyList_Type, &readers, &get_frame))
        return NULL;
    Py_RETURN_NONE;
}

typedef struct {
    PyObject *dtype, *shape, *buffer;
    PyObject *mark; /* borrowed; tells a tensor's library that it has changed */
    uintptr_t low, high;
} Seen;

static void forget(Seen *seen) {
    Py_XDECREF(seen->dtype);
    Py_XDECREF(seen->shape);
    Py_XDECREF(seen->buffer);
}

static bool set_length(PyObject *shape, int axis, long long length) {
    PyObject *number = PyLong_FromLongLong(length);
    PyTuple_SET_ITEM(shape, axis, number);
    return number != NULL;
}

static bool see_array(PyObject *x, Seen *seen) {
    PyObject *dtype = PyObject_GetAttr(x, dtype_name);
    if (!dtype) return false;
    seen->dtype = Py_XNewRef(PyDict_GetItemWithError(dtype_names, dtype));
    Py_DECREF(dtype);
    Py_buffer view;
    if (!seen->dtype || PyObject_GetBuffer(x, &view, PyBUF_CONTIG)) return false;
    seen->buffer = Py_NewRef(x);
    seen->low = (uintptr_t)view.buf;
    seen->high = seen->low + view.len;
    bool well = (seen->shape = PyTuple_New(view.ndim)) != NULL;
    for (int axis = 0; well && axis < view.ndim; axis++) well = set_length(seen->shape, axis, view.shape[axis]);
    PyBuffer_Release(&view);
    return well;
}

enum { MARK, IS_LAZY, EXCHANGE, DTYPES, TENSOR_FIELDS }; /* of arrays/torch.py's TensorType */

static bool see_tensor(PyObject *x, PyObject *const *type, Seen *seen) {
    const DLExchange *exchange = PyCapsule_GetPointer(type[EXCHANGE], "dlpack_exchange_api");
    if (!exchange || exchange->major != 1 || !exchange->describe) return false;
    PyObject *lazy = PyObject_CallOneArg(type[IS_LAZY], x);
    PyObject *dtype = lazy == Py_False ? PyObject_GetAttr(x, dtype_name) : NULL;
    if (dtype) seen->dtype = Py_XNewRef(PyDict_GetItemWithError(type[DTYPES], dtype));
    Py_XDECREF(lazy);
    Py_XDECREF(dtype);
    DLTensor tensor;
    if (!seen->dtype || exchange->describe(x, &tensor) || tensor.device_type != DL_CPU || !tensor.data) return false;
    if (!(seen->shape = PyTuple_New(tensor.ndim))) return false;
    int64_t elements = 1;
    for (int axis = tensor.ndim - 1; axis >= 0; elements *= tensor.shape[axis--]) {
        if (tensor.strides && tensor.shape[axis] > 1 && tensor.strides[axis] != elements) return false;
        if (!set_length(seen->shape, axis, tensor.shape[axis])) return false;
    }
    seen->mark = type[MARK];
    seen->low = (uintptr_t)tensor.data + tensor.byte_offset;
    seen->high = seen->low + elements * (tensor.type_bits / 8);
    return (seen->buffer = PyMemoryView_FromMemory((char *)seen->low, seen->high - seen->low, PyBUF_WRITE)) != NULL;
}

/* Whether x is contiguous, writable, in host memory and of a known type. If not, an error may be set. */
static bool see(PyObject *x, Seen *seen) {
    if ((PyObject *)Py_TYPE(x) == array_type) return see_array(x, seen);
    PyObject *type = PyDict_GetItemWithError(tensor_types, (PyObject *)Py_TYPE(x));
    return type && PyTuple_Check(type) && PyTuple_GET_SIZE(type) == TENSOR_FIELDS &&
           see_tensor(x, PySequence_Fast_ITEMS(type), seen);
}

/* The ranges are the values of a dict. */
static bool is_within(uintptr_t address, PyObject *ranges) {
    PyObject *range;
    for (Py_ssize_t position = 0; PyDict_Next(ranges, &position, NULL, &range);)
        if (PyLong_AsSize_t(PyTuple_GET_ITEM(range, 0)) <= address && address < PyLong_AsSize_t(PyTuple_GET_ITEM(range, 1)))
            return true;
    return false;
}

enum { PORT, CACHE, COLLECTIVE, X, OP, ALGORITHM, OUT, ROOT, PATIENCE, ARGUMENTS };
enum { WORK, WRITES, UNLESS, BLOCKING, STARTED = BLOCKING + 2, FIELDS = STARTED + 2 }; /* of Compiled.shortcut */

/* The buffers of a call. A program's scratch is the port's last spare one; if that is too short, Python gets another. */
static PyObject *buffers_for(Port *port, PyObject *work, PyObject *x, PyObject *out) {
    const Needs *needs = Py_IS_TYPE(work, &ProgramType) ? &((Program *)work)->needs : NULL;
    if (!needs || needs->count <= SCRATCH || !needs->of[SCRATCH].bytes) return PyTuple_Pack(2, x, out);
    Py_ssize_t last = PyList_Check(port->spare) ? PyList_GET_SIZE(port->spare) - 1 : -1;
    if (last < 0 || PyObject_Length(PyList_GET_ITEM(port->spare, last)) < needs->of[SCRATCH].bytes) return NULL;
    PyObject *buffers = PyTuple_Pack(3, x, out, PyList_GET_ITEM(port->spare, last));
    if (buffers && PyList_SetSlice(port->spare, last, last + 1, NULL)) Py_CLEAR(buffers);
    return buffers;
}

/* Each new reference goes into `owned`, to be dropped at the end. */
#define OWN(name, value) PyObject *name = *owned++ = (value); if (!name) return NULL

typedef struct {
    Port *port;
    PyObject *plan, *work, *about, *code, *x, *out;
    PyObject *mark, *marked; /* what to call on which array once that is written; NULL for nothing */
    long long patience_ns;
} Call;

static PyObject *start(Call call, PyObject **owned, bool *begun) {
    OWN(depth, PyLong_FromLong(2));
    OWN(caller, PyObject_CallOneArg(get_frame, depth));
    OWN(buffers, buffers_for(call.port, call.work, call.x, call.out));

    *begun = true;
    Entry entry = {.number = call.port->started + 1, .began_ns = now_ns()};
    OWN(started, port_begin(call.port, call.code, call.work, buffers, call.patience_ns ? 0 : BY_NUMBER, call.patience_ns));
    Outcome outcome = outcome_of(started);
    bool ended = call.patience_ns && outcome.state == DONE;
    if (ended && call.mark) {
        OWN(targets, PyTuple_Pack(1, call.marked));
        OWN(marked, PyObject_CallOneArg(call.mark, targets));
    }
    entry.about = Py_NewRef(call.about);
    entry.met_ns = outcome.met_ns;
    entry.ended_ns = ended ? now_ns() : 0;
    locate(&entry, (PyFrameObject *)caller);
    if (ended && !PyList_GET_SIZE(readers)) return remember(entry), Py_NewRef(Py_True);
    OWN(operation, as_operation(entry));
    OWN(kept, PyObject_CallMethodOneArg(record, keep_name, operation));
    return ended ? Py_NewRef(Py_True) : PyTuple_Pack(4, call.plan, buffers, operation, started);
}

static PyObject *start_cached(PyObject *const *args, Seen *x, Seen *out, PyObject **owned, bool *begun) {
    bool in_place = args[OUT] == Py_None;
    long long patience_ns = PyLong_AsLongLong(args[PATIENCE]);
    if (patience_ns < 0 || !Py_IS_TYPE(args[PORT], &PortType) || !see(args[X], x)) return NULL;
    if (!in_place && (!see(args[OUT], out) || out->dtype != x->dtype || (x->low < out->high && out->low < x->high)))
        return NULL;
    OWN(signature, PyTuple_Pack(9, args[COLLECTIVE], x->dtype, x->shape, in_place ? Py_None : out->shape, args[OP],
                                args[ALGORITHM], args[ROOT], Py_None, private_name));
    OWN(compiled, Py_XNewRef(PyDict_GetItemWithError(args[CACHE], signature)));
    OWN(entry, PyObject_GetAttr(compiled, shortcut_name));
    if (!PyTuple_Check(entry) || PyTuple_GET_SIZE(entry) != FIELDS) return NULL;
    PyObject **fields = PySequence_Fast_ITEMS(entry), **form = fields + (patience_ns ? BLOCKING : STARTED);
    if (is_within(x->low, fields[UNLESS])) return NULL;
    const Seen *target = in_place ? x : out;
    return start((Call){(Port *)args[PORT], compiled, fields[WORK], form[0], form[1], x->buffer, target->buffer,
                        fields[WRITES] == Py_True ? target->mark : NULL, args[in_place ? X : OUT], patience_ns},
                 owned, begun);
}

static PyObject *conclude(PyObject *result, PyObject **owned, bool begun) {
    for (int i = 0; owned[i]; i++) Py_DECREF(owned[i]);
    if (result || begun) return result;
    /* An unusual argument, which Python explains. Other errors, such as a signal handler's, are passed on. */
    if (PyErr_Occurred() && !PyErr_ExceptionMatches(PyExc_ValueError) && !PyErr_ExceptionMatches(PyExc_TypeError) &&
        !PyErr_ExceptionMatches(PyExc_RuntimeError) && !PyErr_ExceptionMatches(PyExc_BufferError))
        return NULL;
    PyErr_Clear();
    Py_RETURN_NONE;
}

PyObject *shortcut(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    if (count != ARGUMENTS || !get_frame)
        return PyErr_Format(PyExc_TypeError, "shortcut takes %d arguments, after configure_shortcut", ARGUMENTS);
    Seen x = {0}, out = {0};
    PyObject *owned[16] = {0};
    bool begun = false;
    PyObject *result = start_cached(args, &x, &out, owned, &begun);
    forget(&x);
    forget(&out);
    return conclude(result, owned, begun);
}

PyObject *shortcut_check(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    if (count != 3 || !get_frame || !PyTuple_Check(args[1]) || PyTuple_GET_SIZE(args[1]) != 3)
        return PyErr_Format(PyExc_TypeError, "shortcut_check takes a port, a prepared call and nanoseconds");
    PyObject *owned[16] = {0}, **prepared = PySequence_Fast_ITEMS(args[1]), *result = NULL;
    bool begun = false;
    long long patience_ns = PyLong_AsLongLong(args[2]);
    if (patience_ns > 0 && Py_IS_TYPE(args[0], &PortType))
        result = start((Call){(Port *)args[0], args[1], prepared[0], prepared[1], prepared[2], Py_None, Py_None, NULL, NULL,
                              patience_ns},
                       owned, &begun);
    return conclude(result, owned, begun);
}
