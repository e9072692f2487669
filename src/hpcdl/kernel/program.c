/* Programs: lines read once from Python, and the persistent requests that they keep. */
#include "kernel.h"

enum { KEPT_MESSAGES = 64 }; /* a longer program keeps no requests unless it is persistent: MPICH 4 has 2**18 in all */

Py_ssize_t kept_requests;

static int invalid(PyObject *line) {
    PyErr_Format(PyExc_ValueError, "not a line: %R", line);
    return -1;
}

static int read_routine_line(Program *self, PyObject *given, Line *line) {
    PyObject *routine = PyTuple_GET_ITEM(given, 1);
    if (line->kind == NODE) {
        line->what = PyLong_AsSsize_t(PyTuple_GET_ITEM(given, 2));
        if (line->what != INWARD && line->what != OUTWARD) return invalid(given);
        if (routine == Py_None) return 0;
    }
    if (!Py_IS_TYPE(routine, &RoutineType)) return invalid(given);
    line->routine = (Routine *)Py_NewRef(routine);
    if (line->kind == MOVE && (line->routine->has_barrier || line->routine->slots)) return invalid(given);
    return add_needs(&self->needs, &line->routine->needs);
}

static int read_line(Program *self, PyObject *given, Line *line) {
    if (!PyTuple_Check(given) || PyTuple_GET_SIZE(given) < 5) return invalid(given);
    line->kind = (int)PyLong_AsLong(PyTuple_GET_ITEM(given, 0));
    if (line->kind == MOVE || line->kind == NODE) return read_routine_line(self, given, line);
    if (line->kind == CALL) {
        line->function = Py_NewRef(PyTuple_GET_ITEM(given, 1));
        line->lo = PyLong_AsSsize_t(PyTuple_GET_ITEM(given, 2));
        if (line->lo < 0 || !PyCallable_Check(line->function)) return invalid(given);
        return line->lo ? add_need(&self->needs, SCRATCH, (Need){line->lo, true}) : 0;
    }
    PyObject *floats = NULL;
    if (!PyArg_ParseTuple(given, "innni|U", &line->kind, &line->what, &line->lo, &line->hi, &line->peer, &floats)) return -1;
    line->floats = Py_XNewRef(floats);
    if (line->what < 0 || line->what > INT_MAX || line->lo < 0 || line->lo > PY_SSIZE_T_MAX / 2) return invalid(given);
    switch (line->kind) {
    case SEND:
    case RECEIVE:
        line->message = self->messages++;
        return line->hi <= line->lo ? invalid(given) : add_need(&self->needs, line->what, (Need){line->hi, line->kind == RECEIVE});
    case STAMP:
    case MERGE: return add_need(&self->needs, line->what, (Need){line->lo + HEADER_BYTES, line->kind == STAMP});
    case WAIT: return line->what < self->messages ? 0 : invalid(given);
    case WATCH:
        return line->what < self->messages ? add_need(&self->needs, SCRATCH, (Need){line->lo + 2 * sizeof(int64_t), true}) : invalid(given);
    case ENTER: return line->what < GATES ? 0 : invalid(given);
    case JOIN:
    case LEAVE:
    case VERDICT: return 0;
    default: return invalid(given);
    }
}

static int find_codable(Program *self) {
    for (const Line *line = self->lines; line < self->lines + self->count; line++) {
        if (line->kind != RECEIVE || !line->floats) continue;
        if (!self->codable && !(self->codable = PyMem_Calloc(self->messages, sizeof(Line *)))) return PyErr_NoMemory(), -1;
        self->codable[line->message] = line;
    }
    return 0;
}

static int read_program(Program *self, PyObject *args) {
    PyObject *given;
    int persistent, failed = 0;
    if (!PyArg_ParseTuple(args, "Onnp", &given, &self->sent_bytes, &self->checks, &persistent)) return -1;
    self->persistent = persistent;
    PyObject *all = PySequence_Tuple(given);
    if (!all) return -1;
    if ((self->lines = PyMem_Calloc(PyTuple_GET_SIZE(all), sizeof(Line))))
        self->count = PyTuple_GET_SIZE(all);
    else
        failed = (PyErr_NoMemory(), -1);
    for (Py_ssize_t i = 0; i < self->count && !failed; i++) failed = read_line(self, PyTuple_GET_ITEM(all, i), &self->lines[i]);
    Py_DECREF(all);
    failed = failed || find_codable(self);
    if (failed || (!persistent && self->messages > KEPT_MESSAGES)) return failed;
    return (self->kept = PyMem_Calloc(self->messages, sizeof(Kept))) ? 0 : (PyErr_NoMemory(), -1);
}

static PyObject *program_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords)) {
    PyObject *self = type->tp_alloc(type, 0);
    if (self && read_program((Program *)self, args)) Py_CLEAR(self);
    return self;
}

static PyObject *take_request(Kept *kept) {
    PyObject *request = kept->request;
    kept->request = NULL;
    kept_requests -= request != NULL;
    Py_CLEAR(kept->start);
    Py_CLEAR(kept->test);
    return request;
}

int free_request(Kept *kept) {
    PyObject *request = take_request(kept); /* first, as Free releases the GIL */
    PyObject *freed = request ? PyObject_CallMethod(request, "Free", NULL) : Py_NewRef(Py_None);
    Py_XDECREF(request);
    Py_XDECREF(freed);
    return freed ? 0 : -1;
}

/* The functions of its lines may refer to what holds the program. */
static int program_traverse(PyObject *object, visitproc visit, void *arg) {
    const Program *self = (Program *)object;
    for (Py_ssize_t i = 0; i < self->count; i++) Py_VISIT(self->lines[i].function);
    return 0;
}

static void program_free(PyObject *object) {
    Program *self = (Program *)object;
    PyObject_GC_UnTrack(object);
    for (Py_ssize_t i = 0; i < self->count; i++) {
        Py_XDECREF(self->lines[i].routine);
        Py_XDECREF(self->lines[i].function);
        Py_XDECREF(self->lines[i].floats);
    }
    for (Py_ssize_t i = 0; self->kept && i < self->messages; i++) Py_DecRef(take_request(&self->kept[i]));
    PyMem_Free(self->lines);
    PyMem_Free(self->codable);
    PyMem_Free(self->kept);
    PyMem_Free(self->needs.of);
    Py_TYPE(object)->tp_free(object);
}

int free_requests(Program *self) {
    for (Py_ssize_t i = 0; self->kept && i < self->messages; i++)
        if (free_request(&self->kept[i])) return -1;
    return 0;
}

static PyObject *program_close(PyObject *object, PyObject *Py_UNUSED(args)) {
    Program *self = (Program *)object;
    self->closed = true;
    return !self->busy && free_requests(self) ? NULL : Py_NewRef(Py_None);
}

PyTypeObject ProgramType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "hpcdl.kernel._native.Program",
    .tp_basicsize = sizeof(Program),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_traverse = program_traverse,
    .tp_new = program_new,
    .tp_dealloc = program_free,
    .tp_methods = (PyMethodDef[]){{"Free", program_close, METH_NOARGS, NULL}, {0}},
};
