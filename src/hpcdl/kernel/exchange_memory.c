/* An exchange on one node, in a queue. The ranks pass a barrier between any two stages:

   ANNOUNCE  each rank publishes its announcement.
   ACCEPT    each reads them all. Unless that completes the exchange, it publishes its vote, with the first chunks.
   BEGIN     unless all have accepted, the exchange ends here, and no array has changed. Otherwise as CHUNK.
   CHUNK     each copies a chunk of every piece from the slots to its place, and publishes the next ones.

   For long pieces, ACCEPT publishes addresses instead, and BEGIN copies straight from one process to the other. Then:

   CONFIRM   if the system has forbidden a copy, all start again with the first chunks. */
#include "exchange.h"

enum { ANNOUNCE, ACCEPT, BEGIN, CONFIRM, CHUNK };
enum { LINE_BYTES = 64, CHUNK_BYTES = 128 << 10 }; /* as in compile/script.py and tuning/model.py */

/* Two ranks copy directly from this length of a piece on, as in compile/in_memory.py. The system pins the pages of each
   contiguous run apart: with runs of 4 KiB the slots were up to twice as fast. */
enum { DIRECT_BYTES = 64 << 10, DIRECT_RUN_BYTES = 16 << 10 };

static bool is_forbidden; /* a direct copy has failed before */

typedef struct {
    pid_t process;
    Piece piece;
} Exposed;

/* Later a slot says in its first line whether the rank's stage succeeded, and then has a cell for each receiver. */
static Piece cell_of(const Exchange *self, Slots slots, Py_ssize_t sender, Py_ssize_t receiver) {
    return contiguous_piece(slot_of(slots, sender) + LINE_BYTES + (self->same_for_all ? 0 : receiver * self->memory.chunk), self->memory.chunk);
}

static bool has_long_runs(const Piece *piece) { return !piece->axes || piece->run >= DIRECT_RUN_BYTES; }

static void publish(Exchange *self, Announcement *mine) {
    self->memory.is_direct = Py_SIZE(self) == 2 && !is_forbidden && has_long_runs(&self->whole);
    for (Py_ssize_t rank = 0; self->memory.is_direct && rank < Py_SIZE(self); rank++)
        self->memory.is_direct = has_long_runs(&self->peers[rank].sent) && has_long_runs(&self->peers[rank].received);
    announce(self, mine);
    attach_pieces(self, mine, NULL);
}

static void choose_chunks(Exchange *self) {
    Py_ssize_t cell_bytes = Py_MIN(CHUNK_BYTES, (self->memory.slot_bytes - LINE_BYTES) / Py_SIZE(self));
    self->memory.chunk = Py_MIN(cell_bytes, self->longest + LINE_BYTES - 1) / LINE_BYTES * LINE_BYTES;
    self->memory.is_direct &= self->longest >= DIRECT_BYTES;
}

static bool all_succeeded(const Exchange *self, Slots read) {
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++)
        if (!*slot_of(read, rank)) return false;
    return true;
}

static Py_ssize_t chunk_of(const Exchange *self, const Piece *piece) {
    return is_left(self, piece) ? Py_MIN(self->memory.chunk, piece->bytes - self->memory.copied) : 0;
}

static void send_chunks(const Exchange *self, Slots written) {
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) {
        const Piece *sent = &self->peers[rank].sent;
        if (rank == self->rank || chunk_of(self, sent) <= 0) continue;
        Piece cell = cell_of(self, written, self->rank, rank);
        copy_bytes(&cell, 0, sent, self->memory.copied, chunk_of(self, sent));
        if (self->same_for_all) return;
    }
}

static void receive_chunks(const Exchange *self, Slots read) {
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) {
        const Peer *peer = &self->peers[rank];
        Py_ssize_t bytes = chunk_of(self, &peer->received);
        if (bytes <= 0) continue;
        Piece cell = cell_of(self, read, rank, self->rank);
        if (rank == self->rank) copy_bytes(&peer->received, self->memory.copied, &peer->sent, self->memory.copied, bytes);
        else copy_bytes(&peer->received, self->memory.copied, &cell, 0, bytes);
    }
}

static void expose(const Exchange *self, Slots written) {
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) {
        const Peer *peer = &self->peers[rank];
        *(Exposed *)cell_of(self, written, self->rank, rank).data = (Exposed){this_process, self->memory.pushes ? peer->received : peer->sent};
    }
}

static bool copy_directly(const Exchange *self, Slots read) {
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) {
        const Peer *peer = &self->peers[rank];
        const Exposed *theirs = (Exposed *)cell_of(self, read, rank, self->rank).data;
        const Piece *mine = self->memory.pushes ? &peer->sent : &peer->received;
        if (!is_left(self, mine)) continue;
        if (rank == self->rank) copy_bytes(&peer->received, 0, &peer->sent, 0, peer->sent.bytes);
        else if (!copy_between_processes(mine, theirs->process, &theirs->piece, self->memory.pushes)) return false;
    }
    return true;
}

static void release_gil_if_long(const Exchange *self, PyThreadState **thread) {
    if (!*thread && self->longest > LONG_WORK_BYTES / Py_SIZE(self)) *thread = PyEval_SaveThread();
}

static int execute_stage(Cargo *cargo, Py_ssize_t barriers, Slots written, Slots read, PyThreadState **thread) {
    Exchange *self = (Exchange *)cargo;
    char *succeeded = slot_of(written, self->rank);
    switch (self->stage++) {
    case ANNOUNCE: publish(self, (Announcement *)slot_of(written, self->rank)); return PENDING;
    case ACCEPT:
        for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) self->peers[rank].announced = (Announcement *)slot_of(read, rank);
        if (!accept_announcements(self, thread)) return DIFFERENT;
        if (is_complete(self)) return DONE;
        if (!(*succeeded = self->fits)) return PENDING;
        choose_chunks(self);
        if (self->memory.is_direct) return expose(self, written), PENDING;
        break;
    case BEGIN:
        if (!all_succeeded(self, read)) return DIFFERENT;
        if (!self->memory.is_direct) return self->stage = CHUNK, execute_stage(cargo, barriers, written, read, thread);
        release_gil_if_long(self, thread);
        *succeeded = copy_directly(self, read);
        return PENDING;
    case CONFIRM:
        if (all_succeeded(self, read)) return DONE;
        is_forbidden = true;
        break;
    default:
        self->stage = CHUNK;
        release_gil_if_long(self, thread);
        receive_chunks(self, read);
        if ((self->memory.copied += self->memory.chunk) >= self->longest) return DONE;
    }
    release_gil_if_long(self, thread);
    send_chunks(self, written);
    return PENDING;
}

const Carrier IN_MEMORY = {.in_node = {[INWARD] = execute_stage}};
