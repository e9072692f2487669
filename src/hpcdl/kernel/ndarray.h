/* The first fields of a NumPy array. They are part of NumPy's ABI, as its macros compile them into every extension.
   To read them takes a fraction of the buffer protocol's time, most of all with the cold cache after a system call. */
typedef struct NdArray {
    PyObject_HEAD
    char *data;
    int ndim;
    Py_ssize_t *shape, *strides;
    PyObject *base, *dtype;
    unsigned flags;
} NdArray;

extern PyObject *array_type; /* NULL until configure_shortcut */

/* Whether it can be written to without a warning. */
static inline bool is_writable(const NdArray *x) {
    const unsigned writable = 0x400, warns = 1u << 31;
    return (x->flags & (writable | warns)) == writable;
}

static inline bool is_contiguous(const NdArray *x) { return x->flags & 0x1; }

/* Returns x if it is a contiguous, writable array of no subclass; else NULL. */
static inline const NdArray *plain_array(PyObject *x) {
    if ((PyObject *)Py_TYPE(x) != array_type) return NULL;
    return is_contiguous((NdArray *)x) && is_writable((NdArray *)x) ? (NdArray *)x : NULL;
}
