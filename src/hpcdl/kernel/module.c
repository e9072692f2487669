/* The module hpcdl.kernel._native. */
#include "kernel.h"

#include "coding.h"

enum { INTERFACE = 4 }; /* as in __init__.py */

static int bounds(PyObject *buffer, uintptr_t *low, uintptr_t *high) {
    Py_buffer view;
    if (PyObject_GetBuffer(buffer, &view, PyBUF_SIMPLE)) return -1;
    *low = (uintptr_t)view.buf;
    *high = *low + view.len;
    PyBuffer_Release(&view);
    return 0;
}

static PyObject *address(PyObject *Py_UNUSED(module), PyObject *buffer) {
    uintptr_t low, high;
    return bounds(buffer, &low, &high) ? NULL : PyLong_FromSize_t(low);
}

static PyObject *overlap(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    uintptr_t low[2], high[2];
    if (count != 2) return PyErr_Format(PyExc_TypeError, "overlap takes two buffers");
    if (bounds(args[0], &low[0], &high[0]) || bounds(args[1], &low[1], &high[1])) return NULL;
    return PyBool_FromLong(Py_MAX(low[0], low[1]) < Py_MIN(high[0], high[1]));
}

enum { END_BYTES = 8 };

static PyObject *swap_ends(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    Py_buffer view;
    if (count != 3 || (args[2] != Py_None && !(PyBytes_Check(args[2]) && PyBytes_GET_SIZE(args[2]) == END_BYTES)))
        return PyErr_Format(PyExc_TypeError, "swap_ends takes a buffer, a length, and %d bytes or None", END_BYTES);
    Py_ssize_t length = PyLong_AsSsize_t(args[1]);
    if (PyErr_Occurred() || PyObject_GetBuffer(args[0], &view, PyBUF_WRITABLE)) return NULL;
    bool fits = 2 * END_BYTES <= length && length <= view.len;
    PyObject *old = fits ? PyBytes_FromStringAndSize(NULL, 2 * END_BYTES) : PyErr_Format(PyExc_ValueError, "no such length");
    for (int end = 0; old && end < 2; end++) {
        char *place = (char *)view.buf + end * (length - END_BYTES);
        memcpy(PyBytes_AS_STRING(old) + end * END_BYTES, place, END_BYTES);
        if (args[2] != Py_None) memcpy(place, PyBytes_AS_STRING(args[2]), END_BYTES);
    }
    PyBuffer_Release(&view);
    return old;
}

static int coded_type(const char *dtype, Py_ssize_t bytes, Type *type) {
    static const char *const names[] = {[F16] = "float16", [BF16] = "bfloat16", [F32] = "float32"};
    for (*type = F16; *type <= F32; ++*type)
        if (!strcmp(dtype, names[*type]) && bytes % (*type == F32 ? 4 : 2) == 0) return 0;
    PyErr_Format(PyExc_ValueError, "the code takes whole elements of float32, bfloat16 or float16, got %zd bytes of %s",
                 bytes, dtype);
    return -1;
}

static PyObject *pack_buffer(PyObject *Py_UNUSED(module), PyObject *args) {
    const char *dtype;
    Py_buffer raw;
    Type type;
    PyObject *coded = NULL;
    if (!PyArg_ParseTuple(args, "sy*", &dtype, &raw)) return NULL;
    if (!coded_type(dtype, raw.len, &type) && (coded = PyBytes_FromStringAndSize(NULL, raw.len + PACK_SLACK))) {
        Py_ssize_t length = pack(type, raw.buf, raw.len, PyBytes_AS_STRING(coded));
        if (length < raw.len) _PyBytes_Resize(&coded, length);
        else Py_SETREF(coded, Py_NewRef(Py_None));
    }
    PyBuffer_Release(&raw);
    return coded;
}

static PyObject *unpack_buffer(PyObject *Py_UNUSED(module), PyObject *args) {
    const char *dtype;
    Py_buffer coded, raw;
    Type type;
    if (!PyArg_ParseTuple(args, "sy*w*", &dtype, &coded, &raw)) return NULL;
    if (!coded_type(dtype, raw.len, &type) && !unpack(type, coded.buf, coded.len, raw.buf, raw.len))
        PyErr_Format(PyExc_ValueError, "these %zd bytes are not the code of %zd bytes of %s", coded.len, raw.len,
                     dtype);
    PyBuffer_Release(&coded);
    PyBuffer_Release(&raw);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

static PyObject *supported(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(args)) {
    PyObject *names = PyTuple_New(supported_instruction_sets());
    for (Py_ssize_t i = 0; names && i < PyTuple_GET_SIZE(names); i++) {
        PyObject *name = PyUnicode_FromString(instruction_sets[i].name);
        if (name) PyTuple_SET_ITEM(names, i, name);
        else Py_CLEAR(names);
    }
    return names;
}

static PyObject *use(PyObject *Py_UNUSED(module), PyObject *name) {
    for (int i = 0; PyUnicode_Check(name) && i < supported_instruction_sets(); i++)
        if (!PyUnicode_CompareWithASCIIString(name, instruction_sets[i].name)) {
            instruction_set = &instruction_sets[i];
            Py_RETURN_NONE;
        }
    return PyErr_Format(PyExc_ValueError, "this processor has no instruction set %R", name);
}

static PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "hpcdl.kernel._native",
    .m_doc = "The C kernel; hpcdl.kernel.twin documents its interface.",
    .m_size = -1,
    .m_methods = (PyMethodDef[]){
        {"address", address, METH_O, NULL},
        {"overlap", (PyCFunction)(void (*)(void))overlap, METH_FASTCALL, NULL},
        {"swap_ends", (PyCFunction)(void (*)(void))swap_ends, METH_FASTCALL, NULL},
        {"fingerprint", fingerprint, METH_O, NULL},
        {"shortcut", (PyCFunction)(void (*)(void))shortcut, METH_FASTCALL, NULL},
        {"shortcut_for", (PyCFunction)(void (*)(void))shortcut_for, METH_FASTCALL, NULL},
        {"shortcut_check", (PyCFunction)(void (*)(void))shortcut_check, METH_FASTCALL, NULL},
        {"shortcut_plan", (PyCFunction)(void (*)(void))shortcut_plan, METH_FASTCALL, NULL},
        {"start_exchange", (PyCFunction)(void (*)(void))start_exchange, METH_FASTCALL, NULL},
        {"exchange_for", (PyCFunction)(void (*)(void))exchange_for, METH_FASTCALL, NULL},
        {"configure_counts", configure_counts, METH_O, NULL},
        {"configure_shortcut", configure_shortcut, METH_VARARGS, NULL},
        {"forget_shortcuts", forget_shortcuts, METH_NOARGS, NULL},
        {"remembered", remembered, METH_NOARGS, NULL},
        {"sent_bytes", sent_bytes, METH_NOARGS, NULL},
        {"thread_sent_bytes", thread_sent_bytes, METH_NOARGS, NULL},
        {"add_fixed", add_fixed, METH_VARARGS, NULL},
        {"fixed_to_floats", fixed_to_floats, METH_VARARGS, NULL},
        {"pack", pack_buffer, METH_VARARGS, NULL},
        {"unpack", unpack_buffer, METH_VARARGS, NULL},
        {"create_and_free", create_and_free, METH_VARARGS, NULL},
        {"instruction_sets", supported, METH_NOARGS, "Return those of this processor. The last one is used."},
        {"use", use, METH_O, "Switch to another instruction set, to test it."},
        {0},
    },
};

PyMODINIT_FUNC PyInit__native(void) {
    instruction_set = &instruction_sets[supported_instruction_sets() - 1];
    PyObject *module = PyModule_Create(&definition);
    if (module && (PyModule_AddType(module, &RoutineType) || PyModule_AddType(module, &QueueType) ||
                   PyModule_AddType(module, &RunType) || PyModule_AddType(module, &ProgramType) ||
                   PyModule_AddType(module, &PortType) || PyModule_AddType(module, &TransferType) ||
                   PyModule_AddType(module, &ExchangeType) || intern_port_names() ||
                   PyModule_AddIntConstant(module, "INTERFACE", INTERFACE)))
        Py_CLEAR(module);
    return module;
}
