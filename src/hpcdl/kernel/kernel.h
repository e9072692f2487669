/* What the parts of the C kernel share. twin.py documents the interface, instructions.py the instructions. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdbool.h>
#include <stdint.h>

#define COUNT(array) ((int)(sizeof(array) / sizeof *(array)))

/* Releasing the GIL costs little, but taking it back from a busy thread costs milliseconds. */
#define LONG_WORK_BYTES (128 << 10)

typedef enum { F16, BF16, F32, F64, I8, I16, I32, I64, U8, U16, U32, U64, BOOL, C64, C128 } Type;
typedef enum { SUM, PROD, MIN, MAX, AND, OR, XOR } Op;

/* ---- arithmetic.c */

typedef struct {
    char *at;
    bool wide; /* float32 among 16-bit floats */
} Array;

typedef struct {
    Array target;
    const Array *sources;
    int count;
    size_t length, divisor;
    Type type;
    Op op;
    double reciprocal; /* if not 0, multiply by it instead of dividing */
} Reduction;

typedef struct {
    const char *name;
    void (*reduce)(Reduction);
    void (*stream)(char *target, const char *source, size_t bytes);
} InstructionSet;

extern const InstructionSet instruction_sets[], *instruction_set;
int supported_instruction_sets(void);
void reduce(Reduction);

/* ---- routine.c */

typedef struct {
    Py_ssize_t buffer, offset, itemsize;
    bool wide;
} Operand;

typedef struct {
    Operand *operands; /* the target, then the sources; NULL for a barrier */
    int sources;
    Py_ssize_t length, divisor, chunk;
    bool stream;
} Instruction;

typedef struct {
    Py_ssize_t bytes;
    bool written;
} Need;

typedef struct {
    PyObject_HEAD
    Instruction *instructions;
    Need *needs; /* of each buffer */
    Py_ssize_t count, buffers, chunk, chunks, slots, slot_bytes;
    double work_bytes;
    bool has_barrier;
    Type type;
    Op op;
} Routine;

typedef struct {
    char *written, *read; /* rank 0's two slots */
    Py_ssize_t stride;
} Slots;

extern PyTypeObject RoutineType;
int acquire_buffers(const Routine *, PyObject *buffers, Py_buffer *views);
void release_buffers(const Routine *, Py_buffer *views);
void execute_move(const Routine *, const Instruction *, Py_ssize_t chunk, const Py_buffer *views, Slots);

/* ---- queue.c */

extern PyTypeObject QueueType, RunType;
