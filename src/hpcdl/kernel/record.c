/* The flight recorder's entries for calls that took the shortcut. One that has ended stays a struct until somebody asks:
   making its list, an Operation of diagnostics/record.py, takes as long as a small collective. */
#include "kernel.h"

#include <frameobject.h>

enum { LENGTH = 1000 };
static Entry entries[LENGTH];
static int next;

void locate(Entry *entry, PyFrameObject *frame) {
    entry->code = (PyObject *)PyFrame_GetCode(frame);
    entry->instruction = PyFrame_GetLasti(frame);
    entry->thread = PyThread_get_thread_ident();
}

/* Takes over the entry's references. */
void remember(Entry entry) {
    Entry oldest = entries[next];
    entries[next] = entry;
    next = (next + 1) % LENGTH;
    Py_XDECREF(oldest.about);
    Py_XDECREF(oldest.code);
}

/* Takes over the entry's references. */
PyObject *as_operation(Entry entry) {
    PyObject *began = PyLong_FromLongLong(entry.began_ns);
    PyObject *fields[] = {
        entry.about, PyLong_FromLongLong(entry.number), PyLong_FromLongLong(entry.run),
        entry.code, PyLong_FromLong(entry.instruction), PyLong_FromUnsignedLong(entry.thread),
        began, PyLong_FromLongLong(entry.met_ns), Py_XNewRef(began), PyLong_FromLongLong(entry.ended_ns),
    };
    PyObject *operation = PyErr_Occurred() ? NULL : PyList_New(COUNT(fields));
    for (int i = 0; i < COUNT(fields); i++)
        if (operation) PyList_SET_ITEM(operation, i, fields[i]);
        else Py_XDECREF(fields[i]);
    return operation;
}

PyObject *remembered(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(args)) {
    PyObject *all = PyList_New(0);
    for (int i = 0; all && i < LENGTH && entries[i].about; i++) {
        Py_INCREF(entries[i].about);
        Py_INCREF(entries[i].code);
        PyObject *operation = as_operation(entries[i]);
        if (!operation || PyList_Append(all, operation)) Py_CLEAR(all);
        Py_XDECREF(operation);
    }
    return all;
}
