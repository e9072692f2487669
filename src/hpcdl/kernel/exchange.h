/* What the files of the calls with counts share. Each uses only those above it. */
#include "kernel.h"

/* ---- pieces.c */

enum { PIECE_AXES = 4 };

/* `bytes` bytes of an array, from its byte `start` in C order. The array is a grid of contiguous runs. */
typedef struct {
    char *data;
    Py_ssize_t start, bytes, run, axes;
    Py_ssize_t shape[PIECE_AXES], strides[PIECE_AXES]; /* of the grid, the innermost axis first */
} Piece;

typedef struct {
    uintptr_t low, high;
} Bounds;

Piece contiguous_piece(char *data, Py_ssize_t bytes);
bool add_axis(Piece *, Py_ssize_t length, Py_ssize_t stride); /* an outer one; false if there are too many */
Bounds bounds_of(const Piece *);                              /* of a strided piece, those of its whole array */
bool overlaps_itself(const Piece *);
bool interleave(const Piece *, const Piece *); /* whether whole arrays lie in each other's gaps; false in doubt */
void copy_bytes(const Piece *target, Py_ssize_t to_byte, const Piece *source, Py_ssize_t from_byte, Py_ssize_t bytes);
bool copy_between_processes(const Piece *mine, pid_t, const Piece *theirs, bool push); /* false if that is forbidden */

/* ---- views.c. Here and below, a function that returns false may have set an error. */

typedef struct {
    Piece whole;
    PyObject *dtype, *mark; /* borrowed; mark is NULL unless it is a tensor */
    const Py_ssize_t *shape;
    Py_ssize_t ndim, itemsize;
} View;

int configure_views(PyObject *new_array);
bool view_of(PyObject *x, bool written, View *); /* whether x is a NumPy array or number, or a plain tensor in host memory */
PyObject *empty_tensor_like(PyObject *x);        /* NULL if `allocate` could not resize it */
PyObject *allocate(PyObject *empty_tensor, PyObject *dtype, Py_ssize_t rows, PyObject *row);

/* ---- exchange.c */

enum { UNKNOWN = -1, MOST_PEERS = 4096, LENGTH_BITS = 44 };
enum { ANY, TOTAL, EACH }; /* what a rank knows of the lengths that it will receive */

/* What a rank tells all others with the check. Its short pieces follow. counts/between_nodes.py has the same size. */
typedef struct {
    uint32_t bytes; /* of all this, with the pieces */
    uint32_t rank : 16, knows : 2, allocates : 1, may_overlap : 1, offers_direct : 1, is_last : 1;
    uint64_t expected; /* the TOTAL, or a checksum of EACH */
    uint64_t kind, kinds;
    int64_t longest;
    struct {
        uint64_t bytes : LENGTH_BITS, place : 64 - LENGTH_BITS; /* of a short piece, in units of ALIGNMENT */
    } to[];
} Announcement;

typedef struct {
    Piece sent, received; /* the length of the second may be UNKNOWN until it is announced */
    const Announcement *announced;
    char *copies[2]; /* contiguous ones of the two pieces, if messages need them */
} Peer;

typedef struct {
    Cargo cargo;

    /* What counts.c has read. */
    Py_ssize_t rank, row_bytes;
    Py_ssize_t short_bytes; /* the longest piece that travels with the check; 0 if the ranks always vote instead */
    Py_ssize_t most_bytes;  /* with a longer piece, a compiled schedule is faster */
    Py_ssize_t spread_percent; /* but only if that piece exceeds the shortest by this much */
    uint64_t kind;          /* a checksum of the type and the shape of a row, on which all must agree; 0 if unknown */
    uint64_t kinds;         /* for alltoallw, checksums of the types sent less those received: the ranks' add up to 0 */
    int collective, knows;
    bool same_for_all; /* every rank is sent the same piece */
    bool is_placed;    /* the received pieces have their places; else they will lie in `whole` */
    bool may_be_in_place;
    Piece whole;
    PyObject *given, *lists[2]; /* the arguments and the arrays of alltoallw, which must stay alive */
    PyObject *out, *row, *mark; /* mark is borrowed */
    PyObject *new_dtype;        /* NULL unless out is to be allocated */
    PyObject *description, *begun;

    /* What the announcements show. Only `fits` differs between the ranks. */
    Py_ssize_t longest, delivered; /* of all pieces between any two ranks; and up to which length they have arrived */
    bool votes, fits, is_too_long;

    int stage;
    struct {
        Py_ssize_t slot_bytes, chunk, copied;
        bool is_direct, pushes; /* pieces bypass the slots; then their senders copy them, not the receivers */
    } memory;
    struct {
        PyObject *receivers, *tests;
        Py_ssize_t place, node_size; /* the first is this rank's number in its node */
        Py_ssize_t distance, ended;
        bool others_fit;
    } messages;

    Peer peers[];
} Exchange;

static inline Piece *piece_of(Exchange *self, Py_ssize_t rank, bool received) {
    return received ? &self->peers[rank].received : &self->peers[rank].sent;
}

static inline bool is_left(const Exchange *self, const Piece *piece) { return piece->bytes > self->delivered; }

static inline bool is_complete(const Exchange *self) { return !self->votes && self->longest <= self->delivered; }

uint64_t checksum(uint64_t value, uint64_t position);
Py_ssize_t total_bytes(Exchange *, bool received);
bool cut(Exchange *, const Piece *whole, const Py_ssize_t *starts, bool received);
bool is_apart(const Exchange *);
bool are_disjoint(const Exchange *);
void announce(Exchange *, Announcement *); /* this rank's, without pieces */
void attach_pieces(const Exchange *, Announcement *, const char *receivers);
bool accept_announcements(Exchange *, PyThreadState **thread);

/* ---- exchange_memory.c and exchange_messages.c */

extern const Carrier IN_MEMORY, BY_MESSAGES;
