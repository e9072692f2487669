/* Creates and frees Open MPI communicators on a thread that needs no GIL: comm/creation.py says why. */
#include "kernel.h"

#include <time.h>

enum { NAP_NS = 500000, NAPS = 100 }; /* between two looks at the flag; between two communicators */

/* Open MPI's handles are pointers. */
typedef int CreateGroup(void *comm, void *group, int tag, void **made);
typedef int Free(void **comm);

PyObject *create_and_free(PyObject *Py_UNUSED(module), PyObject *args) {
    unsigned long create_group, comm, group, free_comm;
    int tag;
    PyObject *entered;
    Py_buffer stop;
    if (!PyArg_ParseTuple(args, "(kkki)kOw*", &create_group, &comm, &group, &tag, &free_comm, &entered, &stop)) return NULL;
    PyObject *result = stop.len == 1 ? PyObject_CallNoArgs(entered) : PyErr_Format(PyExc_ValueError, "the flag is one byte");
    if (result) {
        Py_BEGIN_ALLOW_THREADS
        for (unsigned naps = 1; !__atomic_load_n((char *)stop.buf, __ATOMIC_RELAXED); naps++) {
            void *made;
            if (naps % NAPS == 0 && !((CreateGroup *)create_group)((void *)comm, (void *)group, tag, &made)) ((Free *)free_comm)(&made);
            nanosleep(&(struct timespec){0, NAP_NS}, NULL);
        }
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&stop);
    return result;
}
