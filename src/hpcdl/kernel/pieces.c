/* Pieces: ranges of bytes of strided arrays, counted in C order, and copies from one to another. */
#include "exchange.h"

#include <sys/uio.h>

Piece contiguous_piece(char *data, Py_ssize_t bytes) {
    Piece piece; /* clearing the unused axes would take longer than a short copy */
    piece.data = data;
    piece.start = piece.axes = 0;
    piece.bytes = piece.run = bytes;
    return piece;
}

bool add_axis(Piece *self, Py_ssize_t length, Py_ssize_t stride) {
    int last = self->axes - 1;
    if (!(self->bytes *= length)) self->axes = self->run = 0;
    else if (length == 1) return true;
    else if (last < 0 && stride == self->run) self->run *= length;
    else if (last >= 0 && stride == self->strides[last] * self->shape[last]) self->shape[last] *= length;
    else if (self->axes == PIECE_AXES) return false;
    else self->shape[self->axes] = length, self->strides[self->axes++] = stride;
    return true;
}

Bounds bounds_of(const Piece *self) {
    uintptr_t data = (uintptr_t)self->data;
    if (!self->axes) return (Bounds){data + self->start, data + self->start + self->bytes};
    Bounds bounds = {data, data + self->run};
    for (int axis = 0; axis < self->axes; axis++)
        *(self->strides[axis] < 0 ? &bounds.low : &bounds.high) += (self->shape[axis] - 1) * self->strides[axis];
    return bounds;
}

/* As Look.overlaps_itself of arrays/host.py: each stride must step over all axes that have shorter ones. */
bool overlaps_itself(const Piece *self) {
    for (int axis = 0; axis < self->axes; axis++) {
        Py_ssize_t stride = Py_ABS(self->strides[axis]), extent = self->run;
        for (int other = 0; other < self->axes; other++)
            if (other != axis && Py_ABS(self->strides[other]) <= stride)
                extent += Py_ABS(self->strides[other]) * (self->shape[other] - 1);
        if (stride < extent) return true;
    }
    return false;
}

/* All of an array lies within this many bytes after its lowest address, plus multiples of the period. */
static Py_ssize_t width_in(const Piece *self, Py_ssize_t period) {
    Py_ssize_t width = self->run;
    for (int axis = 0; axis < self->axes; axis++)
        if (self->strides[axis] % period) width += Py_ABS(self->strides[axis]) * (self->shape[axis] - 1);
    return width;
}

bool interleave(const Piece *one, const Piece *other) {
    Py_ssize_t distance = bounds_of(other).low - bounds_of(one).low;
    for (int axis = 0; axis < one->axes + other->axes; axis++) {
        Py_ssize_t period = Py_ABS(axis < one->axes ? one->strides[axis] : other->strides[axis - one->axes]);
        if (!period) continue;
        Py_ssize_t offset = (distance % period + period) % period;
        if (width_in(one, period) <= offset && offset + width_in(other, period) <= period) return true;
    }
    return false;
}

/* ---- copies */

typedef struct {
    const Piece *piece;
    char *run;
    Py_ssize_t within, index[PIECE_AXES];
} Cursor;

static Cursor cursor_at(const Piece *piece, Py_ssize_t byte) {
    Cursor self = {piece, piece->data, (piece->start + byte) % piece->run, {0}};
    Py_ssize_t runs = (piece->start + byte) / piece->run;
    for (int axis = 0; axis < piece->axes; runs /= piece->shape[axis++]) {
        self.index[axis] = runs % piece->shape[axis];
        self.run += self.index[axis] * piece->strides[axis];
    }
    return self;
}

static bool takes_whole_runs(const Cursor *self, Py_ssize_t block) { return self->piece->axes && block == self->piece->run; }

/* How many blocks of this length follow the cursor at equal distances. */
static Py_ssize_t blocks_ahead(const Cursor *self, Py_ssize_t block) {
    return takes_whole_runs(self, block) ? self->piece->shape[0] - self->index[0] : (self->piece->run - self->within) / block;
}

static Py_ssize_t step_of(const Cursor *self, Py_ssize_t block) {
    return takes_whole_runs(self, block) ? self->piece->strides[0] : block;
}

static void pass_blocks(Cursor *self, Py_ssize_t block, Py_ssize_t blocks) {
    const Piece *piece = self->piece;
    Py_ssize_t runs = takes_whole_runs(self, block) ? blocks : 1;
    if ((self->within += block * blocks) < piece->run) return;
    self->within = 0;
    for (int axis = 0; axis < piece->axes; axis++, runs = 1) {
        self->run += runs * piece->strides[axis];
        if ((self->index[axis] += runs) < piece->shape[axis]) return;
        self->run -= piece->shape[axis] * piece->strides[axis];
        self->index[axis] = 0;
    }
}

/* From about this length memcpy uses `rep movsb`, which on AMD's Zen 3 took up to four times as long for pieces that
   are not aligned like their targets. */
enum { LONG_BLOCK_BYTES = 2048 };

static inline void copy_block(char *to, const char *from, Py_ssize_t bytes) {
    if (bytes > LONG_BLOCK_BYTES) instruction_set->prefetching_copy(to, from, bytes);
    else memcpy(to, from, bytes);
}

static void copy_blocks(const Cursor *target, const Cursor *source, Py_ssize_t block, Py_ssize_t blocks) {
    char *to = target->run + target->within, *from = source->run + source->within;
    Py_ssize_t to_step = step_of(target, block), from_step = step_of(source, block);
#define EACH_BLOCK(bytes) for (Py_ssize_t i = 0; i < blocks; i++) copy_block(to + i * to_step, from + i * from_step, bytes)
    switch (block) { /* single elements are copied without a call */
    case 1: EACH_BLOCK(1); break;
    case 2: EACH_BLOCK(2); break;
    case 4: EACH_BLOCK(4); break;
    case 8: EACH_BLOCK(8); break;
    case 16: EACH_BLOCK(16); break;
    default: EACH_BLOCK(block);
    }
}

void copy_bytes(const Piece *target, Py_ssize_t to_byte, const Piece *source, Py_ssize_t from_byte, Py_ssize_t bytes) {
    if (!target->axes && !source->axes) {
        char *to = target->data + target->start + to_byte, *from = source->data + source->start + from_byte;
        if (to != from) copy_block(to, from, bytes); /* else it is in place */
        return;
    }
    Cursor to = cursor_at(target, to_byte), from = cursor_at(source, from_byte);
    while (bytes) {
        Py_ssize_t block = Py_MIN(bytes, Py_MIN(target->run - to.within, source->run - from.within));
        Py_ssize_t blocks = Py_MIN(bytes / block, Py_MIN(blocks_ahead(&to, block), blocks_ahead(&from, block)));
        copy_blocks(&to, &from, block, blocks);
        pass_blocks(&to, block, blocks);
        pass_blocks(&from, block, blocks);
        bytes -= block * blocks;
    }
}

/* ---- copies between processes */

#ifdef __linux__
enum { RANGES = 256 }; /* for one system call */

static unsigned long list_ranges(const Piece *piece, Py_ssize_t byte, struct iovec *ranges) {
    Cursor cursor = cursor_at(piece, byte);
    unsigned long count = 0;
    while (count < RANGES && byte < piece->bytes) {
        Py_ssize_t bytes = Py_MIN(piece->bytes - byte, piece->run - cursor.within);
        ranges[count++] = (struct iovec){cursor.run + cursor.within, bytes};
        pass_blocks(&cursor, bytes, 1);
        byte += bytes;
    }
    return count;
}

bool copy_between_processes(const Piece *mine, pid_t process, const Piece *theirs, bool push) {
    struct iovec here[RANGES], there[RANGES];
    for (Py_ssize_t done = 0, copied; done < mine->bytes; done += copied) { /* a call ends with the shorter list */
        unsigned long local = list_ranges(mine, done, here), remote = list_ranges(theirs, done, there);
        if ((copied = (push ? process_vm_writev : process_vm_readv)(process, here, local, there, remote, 0)) <= 0) return false;
    }
    return true;
}
#else
bool copy_between_processes(const Piece *mine, pid_t process, const Piece *theirs, bool push) {
    return (void)mine, (void)process, (void)theirs, (void)push, false;
}
#endif
