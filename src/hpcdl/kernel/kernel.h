/* What the parts of the C kernel share. twin.py documents the interface, instructions.py the instructions.
   Each file uses only those above it. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "arithmetic.h"

#define COUNT(array) ((int)(sizeof(array) / sizeof *(array)))

/* Releasing the GIL costs little, but taking it back from a busy thread costs milliseconds. */
#define LONG_WORK_BYTES (128 << 10)

/* A rank that waits yields its core this often. Long work returns to Python every SLICE_NS, which handles signals. */
#define SPIN_NS 10000
#define CROWDED_NS 4000
#define SLICE_NS 50000000

enum { PLAIN, PREFETCH, STREAM, EXPOSE, PULL, PUSH }; /* as in instructions.py */

/* ---- create.c */

PyObject *create_and_free(PyObject *module, PyObject *args);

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

typedef struct {
    Need *of; /* each buffer */
    Py_ssize_t count;
} Needs;

typedef struct Routine {
    PyObject_HEAD
    struct Routine *direct;
    Instruction *instructions;
    Needs needs;
    Py_ssize_t count, chunk, chunks, slots, slot_bytes;
    double work_bytes;
    bool has_barrier;
    Type type;
    Op op;
} Routine;

typedef struct {
    char *first; /* rank 0's */
    Py_ssize_t stride;
} Slots;

static inline char *slot_of(Slots slots, Py_ssize_t rank) { return slots.first + rank * slots.stride; }

extern PyTypeObject RoutineType;
extern pid_t this_process;
int add_need(Needs *, Py_ssize_t buffer, Need);
int add_needs(Needs *, const Needs *more);
int acquire_buffers(const Needs *, PyObject *buffers, Py_buffer *views);
void release_buffers(const Needs *, Py_buffer *views);
void execute_routine(const Routine *, const Py_buffer *views);
bool execute_move(const Routine *, const Instruction *, Py_ssize_t chunk, const Py_buffer *views, Slots written,
                  Slots read);

/* ---- queue.c */

enum { PENDING, DONE, DIFFERENT };
enum { INWARD, OUTWARD, QUEUES };

/* Data that travels with a check, and whose lengths are known only at run time. Queues and ports call its carrier. */
typedef struct {
    PyObject_VAR_HEAD
    const struct Carrier *carrier;
    Py_ssize_t sent_bytes;
} Cargo;

/* Returns PENDING if a barrier and another stage follow. It may take the GIL from *thread, or release it into that. */
typedef int Stage(Cargo *, Py_ssize_t barriers, Slots written, Slots read, PyThreadState **thread);

struct Port;
typedef struct Carrier {
    Stage *in_node[QUEUES];
    Py_ssize_t (*pack)(Cargo *, int peer, char *data); /* of a message of the check; returns its bytes */
    void (*unpack)(Cargo *, const char *data);
    int (*finish)(Cargo *, const struct Port *, long tag, bool *moved); /* after the check; returns a state, or -1 */
} Carrier;

typedef struct Run {
    PyObject_VAR_HEAD
    struct Run *next;
    Routine *routine; /* it executes this, or the cargo's stages, or nothing */
    Cargo *cargo;
    Stage *stages;
    unsigned long long number, lowest, highest;
    long long met_ns;
    Py_ssize_t chunk, instruction, stage;
    int state;
    bool waiting; /* at the barrier `instruction` */
    bool executed;
    Py_buffer views[];
} Run;

extern PyTypeObject QueueType, RunType;
int64_t now_ns(void);
extern _Thread_local int crowded;
int64_t yield_core(int64_t time); /* without the GIL; returns the time afterwards */
PyObject *queue_append(PyObject *queue, uint64_t lowest, uint64_t highest, Routine *, PyObject *buffers);
PyObject *queue_append_cargo(PyObject *queue, uint64_t lowest, uint64_t highest, Cargo *, Stage *);
void queue_sleep(PyObject *queue, const Run *, int64_t ns);
void queue_wake(PyObject *queue, const Run *);
bool queue_is_empty(PyObject *queue);
bool queue_work(PyObject *queue, const Run *awaited, int64_t patience_ns);

/* ---- program.c */

enum { WAIT, SEND, RECEIVE, MOVE, NODE, JOIN, ENTER, LEAVE, STAMP, MERGE, VERDICT, WATCH, CALL }; /* as in instructions.py */
enum { SCRATCH = 2, HEADER_BYTES = 16, GATES = 16, CHECK_TAG = 13, NUMBERED_TAGS = 16, BY_NUMBER = -1 };

typedef struct {
    int kind, peer;
    Py_ssize_t what, lo, hi, message; /* what: a buffer, a message, a gate or a queue */
    Routine *routine;
    PyObject *function;
    PyObject *floats; /* the type's name, if the message may be coded */
} Line;

typedef struct {
    char *address;
    Py_ssize_t bytes;
    long tag;
} Envelope;

typedef struct {
    PyObject *request, *start, *test; /* with its methods */
    Envelope envelope, last; /* of the request, and of the last message that went without it */
} Kept;

typedef struct {
    PyObject_HEAD
    Line *lines;
    const Line **codable; /* for each message, its line if it is a receive that may be coded; NULL if there is none */
    Kept *kept; /* for each message; NULL if none is kept */
    Needs needs;
    Py_ssize_t count, messages, checks, sent_bytes;
    bool persistent, busy, closed;
} Program;

/* Beyond this many in a process, only persistent programs keep more requests: MPICH 4 has 2**18 in all. */
enum { MOST_KEPT_REQUESTS = 1 << 15 };
extern Py_ssize_t kept_requests;

extern PyTypeObject ProgramType;
int free_request(Kept *);
int free_requests(Program *);

/* ---- port.c */

typedef struct Port {
    PyObject_HEAD
    PyObject *wire, *byte, *probe, *queues[QUEUES], *spare, *coder, *is_tag_free;
    unsigned long long started, gates[GATES]; /* for each gate, the last call that has left it */
    long tags, transfers; /* those that have not ended */
} Port;

typedef struct {
    long long met_ns;
    int state;
} Outcome;

extern PyTypeObject PortType, TransferType;
int intern_port_names(void);
PyObject *sent_bytes(PyObject *module, PyObject *args);
PyObject *thread_sent_bytes(PyObject *module, PyObject *args);
PyObject *start_message(const Port *, int kind, int peer, Envelope); /* returns its request's method Test */
PyObject *port_begin(Port *, PyObject *code, PyObject *work, PyObject *buffers, Cargo *, long tag, int64_t patience_ns);
Outcome outcome_of(PyObject *started);

/* ---- record.c */

typedef struct {
    PyObject *about, *code;
    int instruction;
    unsigned long thread;
    long long number, run, began_ns, met_ns, ended_ns;
} Entry;

void locate(Entry *, PyFrameObject *caller);
void remember(Entry);
PyObject *as_operation(Entry);
PyObject *remembered(PyObject *module, PyObject *args);

/* ---- shortcut.c */

enum { MARK, IS_LAZY, EXCHANGE, DTYPES, TENSOR_FIELDS }; /* of arrays/torch.py's TensorType */

const struct NdArray *unmasked_array(PyObject *x);         /* NULL unless x is a NumPy array of any class but a masked one */
PyObject *dtype_of_scalar(PyObject *x);                    /* NULL unless x is a NumPy scalar */
PyObject *const *tensor_type_of(PyObject *x);              /* those fields; NULL unless x is a plain tensor */
const struct DLExchange *dlpack_of(PyObject *const *type); /* NULL if it cannot describe tensors */

typedef struct {
    Port *port;
    PyObject *plan, *work, *about, *code, *buffers;
    PyObject *mark, *marked; /* what to call on which array once that is written; NULL for nothing */
    PyObject *answer;        /* what to return if it ends at once; NULL for True */
    Cargo *cargo;
    PyObject *operation; /* the caller's entry in the flight recorder; NULL to make one */
    long long patience_ns, tag, number, run; /* the last two are a persistent plan's */
} Call;

PyObject *buffers_for(Port *, PyObject *work, PyObject *x, PyObject *out);
PyObject *start_call(const Call *, bool *begun); /* returns as `shortcut` does */
bool is_left_to_python(void); /* clears an error that an unusual argument has caused; false for any other */
PyObject *configure_shortcut(PyObject *module, PyObject *args);
PyObject *forget_shortcuts(PyObject *module, PyObject *args);
PyObject *shortcut(PyObject *module, PyObject *const *args, Py_ssize_t count);
PyObject *shortcut_for(PyObject *module, PyObject *const *args, Py_ssize_t count);
PyObject *shortcut_check(PyObject *module, PyObject *const *args, Py_ssize_t count);
PyObject *start_plan(PyObject *const *args); /* those of shortcut_plan, which has checked them */

/* ---- fingerprint.c */

PyObject *fingerprint(PyObject *module, PyObject *arrays);
PyObject *shortcut_plan(PyObject *module, PyObject *const *args, Py_ssize_t count);

/* ---- counts.c, and the files of exchange.h */

extern PyTypeObject ExchangeType;
PyObject *configure_counts(PyObject *module, PyObject *args);
PyObject *start_exchange(PyObject *module, PyObject *const *args, Py_ssize_t count);
PyObject *exchange_for(PyObject *module, PyObject *const *args, Py_ssize_t count);
