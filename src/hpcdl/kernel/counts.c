/* The shortcut of gatherv, scatterv, allgatherv, alltoallv and alltoallw: from a call's arguments to the pieces of an
   exchange, and from those to its result. It reports no errors: whatever is unusual or wrong is left to
   Python, so it must accept no arguments that runtime/counts/ refuses. shortcut.py there has the contract. */
#include "exchange.h"

#include <structmember.h>

#include "ndarray.h"

enum { GATHERV, SCATTERV, ALLGATHERV, ALLTOALLV, ALLTOALLW };
static const char *const COLLECTIVES[] = {"gatherv", "scatterv", "allgatherv", "alltoallv", "alltoallw"};
static PyObject *collectives[COUNT(COLLECTIVES)], *tolist_name;

enum { PORT, ROUTE, FORM, GIVEN, PATIENCE, ARGUMENTS };                                       /* of start_exchange */
enum { COLLECTIVE, X, COUNTS, DISPLS, OUT, OUT_COUNTS, OUT_DISPLS, ROOT, ALGORITHM, FIELDS }; /* of Arguments */
enum { ABOUT, CODE, KIND, SHORT_BYTES, MOST_BYTES, SPREAD_PERCENT, DESCRIPTION_FIELDS };      /* of Description */
enum { DESCRIBE, RANK, SIZE, SLOT_BYTES, PROGRAM, PLACE, NODE_SIZE, RECEIVERS, STORE, NEW_SCRATCH, ROUTE_FIELDS };

PyObject *configure_counts(PyObject *Py_UNUSED(module), PyObject *new_array) {
    for (int i = 0; i < COUNT(COLLECTIVES); i++)
        if (!(collectives[i] = PyUnicode_InternFromString(COLLECTIVES[i]))) return NULL;
    return configure_views(new_array) || !(tolist_name = PyUnicode_InternFromString("tolist")) ? NULL : Py_NewRef(Py_None);
}

static Py_ssize_t number_at(PyObject *tuple, int field) { return PyLong_AsSsize_t(PyTuple_GET_ITEM(tuple, field)); }

/* ---- types and rows */

static bool same_type(const View *one, const View *other) {
    return one->mark == other->mark && PyObject_RichCompareBool(one->dtype, other->dtype, Py_EQ) == 1;
}

static bool same_rows(const View *one, const View *other) {
    return one->ndim && one->ndim == other->ndim && !memcmp(one->shape + 1, other->shape + 1, (one->ndim - 1) * sizeof(Py_ssize_t));
}

/* Returns the shape of a row of the array, or () without one, and sets *bytes to the length of a row. */
static PyObject *row_of(const View *view, Py_ssize_t *bytes) {
    PyObject *row = PyTuple_New(view ? Py_MAX(0, view->ndim - 1) : 0);
    for (Py_ssize_t axis = 0; row && axis < PyTuple_GET_SIZE(row); axis++) {
        PyObject *length = PyLong_FromSsize_t(view->shape[axis + 1]);
        *bytes *= view->shape[axis + 1];
        if (length) PyTuple_SET_ITEM(row, axis, length);
        else Py_CLEAR(row);
    }
    return row;
}

/* Find the description of the call on elements of this type, and return the checksum of the type and the row, or 0. */
static uint64_t look_up(Exchange *self, PyObject *const *args, PyObject *dtype, PyObject *row) {
    PyObject *const *given = PySequence_Fast_ITEMS(args[GIVEN]);
    PyObject *has_counts = given[OUT_COUNTS] == Py_None ? Py_False : Py_True;
    PyObject *signature[] = {args[FORM], given[COLLECTIVE], dtype, row, given[ROOT], given[ALGORITHM], has_counts};
    PyObject *found = row ? PyObject_Vectorcall(PyTuple_GET_ITEM(args[ROUTE], DESCRIBE), signature, COUNT(signature), NULL) : NULL;
    Py_XSETREF(self->description, found);
    if (!found || !PyTuple_Check(found) || PyTuple_GET_SIZE(found) != DESCRIPTION_FIELDS) return 0;
    return PyLong_AsUnsignedLongLongMask(PyTuple_GET_ITEM(found, KIND));
}

/* ---- counts and displacements */

/* Read a number of rows for each rank, as bytes. Sums of these cannot overflow. */
static bool read_rows(const Exchange *self, PyObject *given, Py_ssize_t *bytes) {
    PyObject *numbers = PyList_CheckExact(given) || PyTuple_CheckExact(given) ? Py_NewRef(given)
                        : PyRange_Check(given)                                ? PySequence_List(given)
                        : PyObject_HasAttr(given, tolist_name)                ? PyObject_CallMethodNoArgs(given, tolist_name)
                                                                              : NULL;
    bool is_read = numbers && (PyList_Check(numbers) || PyTuple_Check(numbers));
    for (Py_ssize_t rank = 0; is_read && rank < Py_SIZE(self); rank++) {
        Py_ssize_t rows = Py_SIZE(numbers) == Py_SIZE(self) ? PyNumber_AsSsize_t(PySequence_Fast_GET_ITEM(numbers, rank), NULL) : -1;
        is_read = rows >= 0 && !__builtin_mul_overflow(rows, self->row_bytes, &bytes[rank]) &&
                  bytes[rank] <= PY_SSIZE_T_MAX / 4 / MOST_PEERS;
    }
    Py_XDECREF(numbers);
    return is_read;
}

static bool read_counts(Exchange *self, PyObject *counts, bool received) {
    Py_ssize_t bytes[Py_SIZE(self)];
    if (!read_rows(self, counts, bytes)) return false;
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) piece_of(self, rank, received)->bytes = bytes[rank];
    return true;
}

static bool read_places(Exchange *self, const Piece *whole, PyObject *displs, bool received) {
    Py_ssize_t starts[Py_SIZE(self)];
    return displs == Py_None ? cut(self, whole, NULL, received) : read_rows(self, displs, starts) && cut(self, whole, starts, received);
}

/* ---- the arguments */

static bool read_sent(Exchange *self, PyObject *const *given, const View *x, Py_ssize_t root) {
    if (self->collective == SCATTERV || self->collective == ALLTOALLV)
        return x->ndim && read_counts(self, given[COUNTS], false) && read_places(self, &x->whole, given[DISPLS], false);
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++)
        if (self->same_for_all || rank == root) self->peers[rank].sent = x->whole;
    return true;
}

static bool read_received(Exchange *self, PyObject *const *given, const View *x, const View *out) {
    bool has_counts = given[OUT_COUNTS] != Py_None;
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) self->peers[rank].received.bytes = UNKNOWN;
    if (has_counts && !read_counts(self, given[OUT_COUNTS], true)) return false;
    const Peer *mine = &self->peers[self->rank];
    if (has_counts && mine->received.bytes != mine->sent.bytes) return false;
    self->is_placed = has_counts && out;
    if (given[OUT_DISPLS] != Py_None && !(self->is_placed && (!out->whole.axes || same_rows(x, out)))) return false;
    self->knows = has_counts ? EACH : out ? TOTAL : ANY;
    if (!out) return self->new_dtype = Py_NewRef(x->dtype), !x->mark || (self->out = empty_tensor_like(given[X]));
    self->out = Py_NewRef(given[OUT]), self->mark = out->mark, self->whole = out->whole;
    return !self->is_placed || (read_places(self, &out->whole, given[OUT_DISPLS], true) && is_apart(self));
}

/* The four calls whose pieces are rows of one x and one out. */
static bool read_rows_call(Exchange *self, PyObject *const *args) {
    PyObject *const *given = PySequence_Fast_ITEMS(args[GIVEN]);
    Py_ssize_t root = PyLong_CheckExact(given[ROOT]) ? PyNumber_AsSsize_t(given[ROOT], NULL) : -1;
    bool sends = self->collective != SCATTERV || self->rank == root, receives = self->collective != GATHERV || self->rank == root;
    bool has_out = receives && given[OUT] != Py_None, has_x = sends || !has_out;
    View x, out;
    if (root < 0 || root >= Py_SIZE(self) || (has_x && !view_of(given[X], false, &x)) || (has_out && !view_of(given[OUT], true, &out)))
        return false;
    if (has_x && has_out && !same_type(&x, &out)) return false;
    self->row_bytes = (has_x ? &x : &out)->itemsize;
    self->row = row_of(has_x ? &x : NULL, &self->row_bytes);
    uint64_t kind = look_up(self, args, (has_x ? &x : &out)->dtype, self->row);
    if (!kind || !self->row_bytes) return false;
    if (has_x) self->kind = kind; /* which the check does not cover in every call */

    self->same_for_all = self->collective == ALLGATHERV;
    self->may_be_in_place = self->same_for_all ? given[OUT_DISPLS] != Py_None : self->collective != ALLTOALLV;
    self->memory.pushes = self->collective == GATHERV; /* so that the root is not the only one at work */
    self->is_placed = !receives;
    return (!sends || read_sent(self, given, &x, root)) && (!receives || read_received(self, given, &x, has_out ? &out : NULL));
}

/* alltoallw: every array of the two lists is a piece. */
static bool read_lists_call(Exchange *self, PyObject *const *args) {
    PyObject *const *given = PySequence_Fast_ITEMS(args[GIVEN]), *dtype = NULL;
    PyObject *lists[] = {given[X], given[OUT]};
    uint64_t kind = 0;
    self->row = PyTuple_New(0);
    for (int received = 0; received < 2; received++) {
        if (!PyList_Check(lists[received]) && !PyTuple_Check(lists[received])) return false;
        PyObject *arrays = self->lists[received] = PySequence_Tuple(lists[received]); /* the caller may change a list */
        if (!arrays || PyTuple_GET_SIZE(arrays) != Py_SIZE(self)) return false;
        for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) {
            View view;
            if (PyTuple_GET_ITEM(arrays, rank) == Py_None) continue;
            if (!view_of(PyTuple_GET_ITEM(arrays, rank), received, &view) || (dtype && view.mark != self->mark)) return false;
            if (view.dtype != dtype && !(kind = look_up(self, args, view.dtype, self->row))) return false;
            dtype = view.dtype, self->mark = view.mark;
            *piece_of(self, rank, received) = view.whole;
            if (view.whole.bytes)
                self->kinds += received ? -checksum(kind, rank * MOST_PEERS + self->rank) : checksum(kind, self->rank * MOST_PEERS + rank);
        }
    }
    self->out = Py_NewRef(given[OUT]);
    self->is_placed = true, self->knows = EACH;
    return (dtype || look_up(self, args, Py_None, self->row)) && is_apart(self) && are_disjoint(self);
}

/* ---- the call */

static bool mark_written(const Exchange *self, PyObject *array) {
    if (!self->mark || array == Py_None) return true;
    PyObject *arrays = PyTuple_Pack(1, array), *marked = arrays ? PyObject_CallOneArg(self->mark, arrays) : NULL;
    Py_XDECREF(arrays);
    Py_XDECREF(marked);
    return marked != NULL;
}

static PyObject *exchange_counts(PyObject *object, void *Py_UNUSED(closure)) {
    const Exchange *self = (Exchange *)object;
    PyObject *counts = PyList_New(Py_SIZE(self));
    for (Py_ssize_t rank = 0; counts && rank < Py_SIZE(self); rank++) {
        PyObject *rows = PyLong_FromSsize_t(self->peers[rank].received.bytes / Py_MAX(1, self->row_bytes));
        if (rows) PyList_SET_ITEM(counts, rank, rows);
        else Py_CLEAR(counts);
    }
    return counts;
}

static PyObject *exchange_result(PyObject *object, PyObject *Py_UNUSED(args)) {
    Exchange *self = (Exchange *)object;
    if (!self->fits) return PyErr_Format(PyExc_MemoryError, "no memory for a result of %zd bytes", total_bytes(self, true));
    for (Py_ssize_t rank = 0; rank < (self->collective == ALLTOALLW ? Py_SIZE(self) : 1); rank++)
        if (!mark_written(self, self->collective == ALLTOALLW ? PyTuple_GET_ITEM(self->lists[1], rank) : self->out)) return NULL;
    if (self->collective != ALLTOALLV) return Py_NewRef(self->out ? self->out : Py_None);
    PyObject *counts = exchange_counts(object, NULL), *result = counts ? PyTuple_Pack(2, self->out, counts) : NULL;
    Py_XDECREF(counts);
    return result;
}

/* The arguments of a non-blocking call, with copies of its counts and lists, which the caller may reuse. */
static PyObject *snapshot(PyObject *given) {
    PyObject *copy = PyTuple_New(FIELDS);
    for (int field = 0; copy && field < FIELDS; field++) {
        PyObject *each = PyTuple_GET_ITEM(given, field);
        bool has_numbers = X < field && field < ROOT && field != OUT && each != Py_None;
        each = PyList_Check(each)                                   ? PyList_GetSlice(each, 0, PY_SSIZE_T_MAX)
               : has_numbers && PyObject_HasAttr(each, tolist_name) ? PyObject_CallMethodNoArgs(each, tolist_name)
                                                                    : Py_NewRef(each);
        if (each) PyTuple_SET_ITEM(copy, field, each);
        else Py_CLEAR(copy);
    }
    return copy;
}

static bool read_call(Exchange *self, PyObject *const *args) {
    while (self->collective < COUNT(collectives) && collectives[self->collective] != PyTuple_GET_ITEM(args[GIVEN], COLLECTIVE))
        self->collective++;
    if (self->collective == COUNT(collectives) || !(self->collective == ALLTOALLW ? read_lists_call : read_rows_call)(self, args)) return false;
    self->short_bytes = number_at(self->description, SHORT_BYTES), self->most_bytes = number_at(self->description, MOST_BYTES);
    self->spread_percent = number_at(self->description, SPREAD_PERCENT);
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++)
        if ((int64_t)self->peers[rank].sent.bytes >> LENGTH_BITS) return false;
    return (self->given = PyObject_IsTrue(args[FORM]) ? snapshot(args[GIVEN]) : Py_NewRef(args[GIVEN]));
}

/* Choose the carrier, and return the buffers for the route's program. */
static PyObject *take_route(Exchange *self, Port *port, PyObject *route) {
    PyObject *program = PyTuple_GET_ITEM(route, PROGRAM);
    self->cargo.carrier = program == Py_None ? &IN_MEMORY : &BY_MESSAGES;
    if (program == Py_None) return self->memory.slot_bytes = number_at(route, SLOT_BYTES), PyTuple_New(0);
    self->messages.place = number_at(route, PLACE), self->messages.node_size = number_at(route, NODE_SIZE);
    self->messages.receivers = Py_NewRef(PyTuple_GET_ITEM(route, RECEIVERS));
    PyObject *buffers = buffers_for(port, program, Py_None, Py_None);
    if (self->messages.place || PyErr_Occurred()) return buffers;
    if (!buffers) buffers = Py_BuildValue("OON", Py_None, Py_None, PyObject_CallNoArgs(PyTuple_GET_ITEM(route, NEW_SCRATCH)));
    Py_buffer scratch;
    if (!buffers || PyObject_GetBuffer(PyTuple_GET_ITEM(buffers, SCRATCH), &scratch, PyBUF_WRITABLE)) return Py_XDECREF(buffers), NULL;
    Announcement *mine = (Announcement *)((char *)scratch.buf + number_at(route, STORE));
    announce(self, mine);
    self->peers[self->rank].announced = mine;
    PyBuffer_Release(&scratch);
    return buffers;
}

static bool is_tuple(PyObject *object, Py_ssize_t length) { return PyTuple_Check(object) && PyTuple_GET_SIZE(object) == length; }

static PyObject *try_exchange(PyObject *operation, PyObject *const *args, Py_ssize_t count) {
    if (count != ARGUMENTS || !tolist_name || !array_type || !is_tuple(args[GIVEN], FIELDS))
        return PyErr_Format(PyExc_TypeError, "start_exchange takes %d arguments, after configure_counts", ARGUMENTS);
    Py_ssize_t size = is_tuple(args[ROUTE], ROUTE_FIELDS) ? number_at(args[ROUTE], SIZE) : 0;
    if (size < 1 || size > MOST_PEERS || !Py_IS_TYPE(args[PORT], &PortType)) return Py_NewRef(Py_Ellipsis);
    Exchange *self = (Exchange *)ExchangeType.tp_alloc(&ExchangeType, size);
    if (!self) return NULL;
    self->rank = number_at(args[ROUTE], RANK);
    bool begun = false;
    PyObject *buffers = read_call(self, args) ? take_route(self, (Port *)args[PORT], args[ROUTE]) : NULL;
    if (buffers) {
        PyObject *const *description = PySequence_Fast_ITEMS(self->description);
        Call call = {(Port *)args[PORT], Py_None, PyTuple_GET_ITEM(args[ROUTE], PROGRAM), description[ABOUT], description[CODE], buffers,
                     .cargo = &self->cargo, .operation = operation, .patience_ns = PyLong_AsLongLong(args[PATIENCE]),
                     .tag = PyObject_IsTrue(args[FORM]) ? BY_NUMBER : 0};
        self->begun = start_call(&call, &begun);
        Py_DECREF(buffers);
    } else if (PyErr_Occurred() && PyErr_ExceptionMatches(PyExc_MemoryError))
        PyErr_Clear(); /* Python meets it again, and raises it on all ranks */
    PyObject *result = self->begun == Py_True          ? exchange_result((PyObject *)self, NULL)
                       : self->begun                   ? Py_NewRef(self)
                       : !begun && is_left_to_python() ? Py_NewRef(Py_Ellipsis)
                                                       : NULL;
    Py_DECREF(self);
    return result;
}

PyObject *start_exchange(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) { return try_exchange(NULL, args, count); }

PyObject *exchange_for(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    return try_exchange(count ? args[0] : NULL, args + 1, count - 1);
}

static PyObject *exchange_bytes(PyObject *object, void *Py_UNUSED(closure)) {
    Exchange *self = (Exchange *)object;
    return PyLong_FromSsize_t(Py_MAX(self->same_for_all ? 0 : total_bytes(self, false), total_bytes(self, true)));
}

static void exchange_free(PyObject *object) {
    Exchange *self = (Exchange *)object;
    PyObject *owned[] = {self->given, self->lists[0], self->lists[1], self->out, self->row, self->new_dtype, self->description,
                         self->begun, self->messages.receivers, self->messages.tests};
    for (Py_ssize_t i = 0; self->messages.tests && i < 2 * Py_SIZE(self); i++) PyMem_Free(self->peers[i / 2].copies[i % 2]);
    for (int i = 0; i < COUNT(owned); i++) Py_XDECREF(owned[i]);
    Py_TYPE(object)->tp_free(object);
}

PyTypeObject ExchangeType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "hpcdl.kernel._native.Exchange",
    .tp_basicsize = sizeof(Exchange),
    .tp_itemsize = sizeof(Peer),
    .tp_dealloc = exchange_free,
    .tp_methods = (PyMethodDef[]){{"result", exchange_result, METH_NOARGS, NULL}, {0}},
    .tp_getset = (PyGetSetDef[]){{"nbytes", exchange_bytes, NULL, NULL, NULL}, {"counts", exchange_counts, NULL, NULL, NULL}, {0}},
    .tp_members = (PyMemberDef[]){
        {"begun", T_OBJECT, offsetof(Exchange, begun), READONLY, NULL},
        {"given", T_OBJECT, offsetof(Exchange, given), READONLY, NULL},
        {"out", T_OBJECT, offsetof(Exchange, out), READONLY, NULL},
        {"is_too_long", T_BOOL, offsetof(Exchange, is_too_long), READONLY, NULL},
        {0},
    },
};
