/* A checksum of where some arrays lie, by which a persistent plan notices that one has moved. To ask a tensor for the
   same in Python takes as long as half of a short plan's run. runtime/binding.py uses it. */
#include "kernel.h"

#include "dlpack.h"
#include "ndarray.h"

/* Each step is one-to-one, so a change of a single value always shows. */
static void add(uint64_t *sum, uint64_t value) {
    *sum = (*sum ^ value) * UINT64_C(0x9E3779B97F4A7C15);
    *sum ^= *sum >> 32;
}

static void add_axes(uint64_t *sum, int ndim, const Py_ssize_t *shape, const Py_ssize_t *strides) {
    for (int axis = 0; axis < ndim; axis++) {
        add(sum, shape[axis]);
        add(sum, strides ? strides[axis] : 0);
    }
}

static bool add_array(uint64_t *sum, PyObject *x) {
    const NdArray *array = (PyObject *)Py_TYPE(x) == array_type ? (NdArray *)x : NULL;
    PyObject *const *type = array ? NULL : tensor_type_of(x);
    if (!array && !type) array = unmasked_array(x);
    if (array) {
        add(sum, (uintptr_t)array->data);
        add(sum, (uintptr_t)array->dtype);
        add_axes(sum, array->ndim, array->shape, array->strides);
        return true;
    }
    const DLExchange *exchange = type ? dlpack_of(type) : NULL;
    DLTensor tensor;
    if (!exchange || exchange->describe(x, &tensor)) return false;
    add(sum, (uintptr_t)tensor.data + tensor.byte_offset);
    add(sum, tensor.type_code << 8 | tensor.type_bits);
    add_axes(sum, tensor.ndim, (Py_ssize_t *)tensor.shape, (Py_ssize_t *)tensor.strides);
    return true;
}

/* The items of the outermost sequence may be sequences too. */
static bool add_items(uint64_t *sum, PyObject *items, bool is_outermost) {
    for (Py_ssize_t i = 0; i < Py_SIZE(items); i++) {
        PyObject *item = PySequence_Fast_GET_ITEM(items, i);
        bool is_list = is_outermost && (PyList_Check(item) || PyTuple_Check(item));
        if (item == Py_None) add(sum, 1);
        else if (!(is_list ? add_items(sum, item, false) : add_array(sum, item))) return false;
    }
    return true;
}

PyObject *fingerprint(PyObject *Py_UNUSED(module), PyObject *arrays) {
    if (!PyTuple_Check(arrays)) return PyErr_Format(PyExc_TypeError, "fingerprint takes a tuple");
    uint64_t sum = 1;
    if (array_type && add_items(&sum, arrays, true)) return PyLong_FromUnsignedLongLong(sum);
    return is_left_to_python() ? Py_NewRef(Py_None) : NULL;
}

/* The guard is a list of some arrays and their earlier fingerprint. False may set an error. */
static bool is_unmoved(PyObject *guard) {
    if (!PyList_Check(guard) || PyList_GET_SIZE(guard) != 2) return false;
    PyObject *arrays = PyList_GET_ITEM(guard, 0), *expected = PyList_GET_ITEM(guard, 1);
    uint64_t sum = 1;
    return PyTuple_Check(arrays) && PyLong_Check(expected) && add_items(&sum, arrays, true) &&
           sum == PyLong_AsUnsignedLongLongMask(expected);
}

PyObject *shortcut_plan(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    if (count != 5 || !PyTuple_Check(args[0]) || PyTuple_GET_SIZE(args[0]) != 5)
        return PyErr_Format(PyExc_TypeError, "shortcut_plan takes a bound call, its description, number and run, and nanoseconds");
    if (array_type && is_unmoved(PyTuple_GET_ITEM(args[0], 4))) return start_plan(args);
    return is_left_to_python() ? Py_NewRef(Py_None) : NULL;
}
