/* The arrays of a call with counts: where their elements lie, and new ones for a result. */
#include "exchange.h"

#include "dlpack.h"
#include "ndarray.h"

#define NAMES(X) X(dtype) X(is_conj) X(is_inference) X(itemsize) X(new_empty) X(resize_)
#define DECLARE(name) static PyObject *name##_name;
NAMES(DECLARE)

static PyObject *new_array;

int configure_views(PyObject *function) {
#define INTERN(name) if (!(name##_name = PyUnicode_InternFromString(#name))) return -1;
    NAMES(INTERN)
    new_array = Py_NewRef(function);
    return 0;
}

static bool is_false(PyObject *answer) {
    Py_XDECREF(answer);
    return answer == Py_False;
}

static bool view_array(const NdArray *x, bool written, View *view) {
    if (written && !is_writable(x)) return false;
    PyObject *itemsize = PyObject_GetAttr(x->dtype, itemsize_name);
    view->itemsize = itemsize ? PyLong_AsSsize_t(itemsize) : -1;
    Py_XDECREF(itemsize);
    view->whole = contiguous_piece(x->data, view->itemsize);
    view->dtype = x->dtype, view->mark = NULL, view->shape = x->shape, view->ndim = x->ndim;
    for (int axis = x->ndim - 1; axis >= 0; axis--)
        if (!add_axis(&view->whole, x->shape[axis], x->strides[axis])) return false;
    return view->itemsize > 0;
}

/* A number's buffer is its value. Other scalars, such as dates and strings, are left to Python. */
static bool view_number(PyObject *x, View *view) {
    PyObject *dtype = dtype_of_scalar(x);
    Py_buffer buffer;
    bool has_buffer = dtype && !PyObject_GetBuffer(x, &buffer, PyBUF_RECORDS_RO);
    Py_XDECREF(dtype); /* NumPy keeps those of numbers */
    if (!has_buffer) return false;
    *view = (View){contiguous_piece(buffer.buf, buffer.len), dtype, .itemsize = buffer.len};
    bool is_number = !buffer.ndim && strchr("?bBhHiIlLqQefdZ", buffer.format[0]);
    PyBuffer_Release(&buffer);
    return is_number;
}

static bool view_tensor(PyObject *x, PyObject *const *type, View *view) {
    const DLExchange *exchange = dlpack_of(type);
    DLTensor tensor;
    if (!exchange || !is_false(PyObject_CallOneArg(type[IS_LAZY], x)) || !(view->dtype = PyObject_GetAttr(x, dtype_name)))
        return false;
    Py_DECREF(view->dtype); /* torch keeps it */
    if (PyDict_Contains(type[DTYPES], view->dtype) != 1 && !is_false(PyObject_CallMethodNoArgs(x, is_conj_name))) return false;
    if (exchange->describe(x, &tensor) || tensor.device_type != DL_CPU || (tensor.ndim && !tensor.strides)) return false;
    view->mark = type[MARK], view->shape = (Py_ssize_t *)tensor.shape, view->ndim = tensor.ndim;
    view->itemsize = tensor.type_bits / 8;
    view->whole = contiguous_piece(tensor.data + tensor.byte_offset, view->itemsize);
    for (int axis = tensor.ndim - 1; axis >= 0; axis--)
        if (!add_axis(&view->whole, tensor.shape[axis], tensor.strides[axis] * view->itemsize)) return false;
    return view->itemsize > 0 && (tensor.data || !view->whole.bytes);
}

bool view_of(PyObject *x, bool written, View *view) {
    const NdArray *array = unmasked_array(x);
    PyObject *const *type = array ? NULL : tensor_type_of(x);
    bool is_seen = array ? view_array(array, written, view) : type ? view_tensor(x, type, view) : !written && view_number(x, view);
    return is_seen && !(written && overlaps_itself(&view->whole));
}

/* A tensor is made at the call and resized later: then any thread may be at work, in any of torch's modes. */
PyObject *empty_tensor_like(PyObject *x) {
    PyObject *shape = Py_BuildValue("(i)", 0), *made = shape ? PyObject_CallMethodOneArg(x, new_empty_name, shape) : NULL;
    Py_XDECREF(shape);
    if (made && !is_false(PyObject_CallMethodNoArgs(made, is_inference_name))) Py_CLEAR(made);
    return made;
}

/* It runs no Python code, so its error is no signal handler's, and may be cleared. */
PyObject *allocate(PyObject *empty_tensor, PyObject *dtype, Py_ssize_t rows, PyObject *row) {
    PyObject *first = Py_BuildValue("(n)", rows), *shape = first ? PySequence_Concat(first, row) : NULL;
    PyObject *made = !shape         ? NULL
                     : empty_tensor ? PyObject_CallMethodOneArg(empty_tensor, resize__name, shape)
                                    : PyObject_CallFunctionObjArgs(new_array, shape, dtype, NULL);
    Py_XDECREF(first);
    Py_XDECREF(shape);
    return made;
}
