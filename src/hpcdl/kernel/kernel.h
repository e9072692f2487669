/* What the parts of the C kernel share. twin.py documents the interface, instructions.py the instructions. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "arithmetic.h"

#define COUNT(array) ((int)(sizeof(array) / sizeof *(array)))

/* Releasing the GIL costs little, but taking it back from a busy thread costs milliseconds. */
#define LONG_WORK_BYTES (128 << 10)

enum { PLAIN, PREFETCH, STREAM, EXPOSE, PULL, PUSH }; /* as in instructions.py */

/* ---- fixed_point.c */

PyObject *add_fixed(PyObject *module, PyObject *args);
PyObject *fixed_to_floats(PyObject *module, PyObject *args);

/* ---- routine.c */

typedef struct {
    Py_ssize_t buffer, offset, itemsize;
    bool wide;
} Operand;

typedef struct {
    Operand *operands; /* the target, then the sources; NULL for a barrier */
    int sources;
    Py_ssize_t length, divisor, chunk;
    int how;
} Instruction;

typedef struct {
    Py_ssize_t bytes;
    bool written;
} Need;

typedef struct Routine {
    PyObject_HEAD
    struct Routine *direct;
    Instruction *instructions;
    Need *needs; /* of each buffer */
    Py_ssize_t count, buffers, chunk, chunks, slots, slot_bytes;
    double work_bytes;
    bool has_barrier;
    Type type;
    Op op;
} Routine;

typedef struct {
    char *first; /* rank 0's */
    Py_ssize_t stride;
} Slots;

extern PyTypeObject RoutineType;
extern pid_t this_process;
int acquire_buffers(const Routine *, PyObject *buffers, Py_buffer *views);
void release_buffers(const Routine *, Py_buffer *views);
bool execute_move(const Routine *, const Instruction *, Py_ssize_t chunk, const Py_buffer *views, Slots written,
                  Slots read);

/* ---- queue.c */

enum { PENDING, DONE, DIFFERENT };

typedef struct Run {
    PyObject_VAR_HEAD
    struct Run *next;
    Routine *routine;
    unsigned long long number, code, lowest, highest;
    long long met_ns;
    Py_ssize_t chunk, instruction, stage;
    int state;
    bool waiting; /* at the barrier `instruction` */
    bool executed;
    Py_buffer views[];
} Run;

extern PyTypeObject QueueType, RunType;
int64_t now_ns(void);
PyObject *queue_start(PyObject *queue, PyObject *const *args, Py_ssize_t count);

/* ---- record.c */

typedef struct {
    PyObject *about, *code;
    int instruction;
    unsigned long thread;
    long long number, began_ns, met_ns, ended_ns;
} Entry;

void locate(Entry *, PyFrameObject *caller);
void remember(Entry);
PyObject *as_operation(Entry);
PyObject *remembered(PyObject *module, PyObject *args);

/* ---- shortcut.c */

PyObject *configure_shortcut(PyObject *module, PyObject *args);
PyObject *shortcut(PyObject *module, PyObject *const *args, Py_ssize_t count);
