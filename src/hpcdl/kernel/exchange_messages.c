/* An exchange between nodes. The announcements take the path of the check: to each node's first rank, between those,
   and back out. The vote and the long pieces are messages from rank to rank. counts/between_nodes.py reserves the room. */
#include "exchange.h"

enum { ANNOUNCING, ACCEPTED, VOTING, MOVING };
enum { MESSAGE_BYTES = 4 << 20 }; /* as in compile/messages.py */

/* ---- the announcements */

/* Write all announcements so far, one after the other, with the pieces that travel by way of this peer. */
static Py_ssize_t write_all(const Exchange *self, Py_ssize_t peer, char *data) {
    const char *receivers = PyBytes_AS_STRING(PyTuple_GET_ITEM(self->messages.receivers, peer));
    Announcement *copy = (Announcement *)data;
    Py_ssize_t bytes = 0;
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) {
        if (!self->peers[rank].announced) continue;
        copy = memcpy(data + bytes, self->peers[rank].announced, sizeof *copy + Py_SIZE(self) * sizeof *copy->to);
        copy->is_last = false;
        attach_pieces(self, copy, receivers);
        bytes += copy->bytes;
    }
    copy->is_last = true;
    return bytes;
}

static void note(Exchange *self, const Announcement *theirs) { self->peers[theirs->rank].announced = theirs; }

static void unpack(Cargo *cargo, const char *data) {
    const Announcement *theirs;
    do {
        note((Exchange *)cargo, theirs = (Announcement *)data);
        data += theirs->bytes;
    } while (!theirs->is_last);
}

static Py_ssize_t pack(Cargo *cargo, int peer, char *data) {
    Py_ssize_t bytes = write_all((Exchange *)cargo, peer, data);
    cargo->sent_bytes += bytes;
    return bytes;
}

static int inward(Cargo *cargo, Py_ssize_t barriers, Slots written, Slots read, PyThreadState **Py_UNUSED(thread)) {
    Exchange *self = (Exchange *)cargo;
    Py_ssize_t place = self->messages.place;
    if (!barriers && place) {
        announce(self, (Announcement *)slot_of(written, place));
        attach_pieces(self, (Announcement *)slot_of(written, place), NULL);
    } else if (barriers && !place) { /* the slots can be read only until the next barrier */
        const Announcement *last = self->peers[self->rank].announced;
        for (place = 1; place < self->messages.node_size; place++) {
            const Announcement *theirs = (Announcement *)slot_of(read, place);
            note(self, last = memcpy((char *)last + last->bytes, theirs, theirs->bytes));
        }
    }
    return barriers ? DONE : PENDING;
}

static int outward(Cargo *cargo, Py_ssize_t barriers, Slots written, Slots read, PyThreadState **thread) {
    Exchange *self = (Exchange *)cargo;
    if (!barriers && !self->messages.place) write_all(self, self->rank, slot_of(written, 0));
    if (!barriers) return PENDING;
    if (self->messages.place) unpack(cargo, slot_of(read, 0));
    self->stage = ACCEPTED;
    return accept_announcements(self, thread) ? DONE : DIFFERENT;
}

/* ---- the vote and the long pieces. A function that returns false has set an error. */

static void copy_piece(Piece target, Piece source) {
    PyThreadState *thread = source.bytes > LONG_WORK_BYTES ? PyEval_SaveThread() : NULL;
    copy_bytes(&target, 0, &source, 0, source.bytes);
    if (thread) PyEval_RestoreThread(thread);
}

static bool post(Exchange *self, const Port *port, int kind, Py_ssize_t peer, void *data, Py_ssize_t bytes, long tag) {
    for (Py_ssize_t lo = 0; lo < bytes; lo += MESSAGE_BYTES) {
        PyObject *test = start_message(port, kind, peer, (Envelope){(char *)data + lo, Py_MIN(MESSAGE_BYTES, bytes - lo), tag});
        int failed = !test || PyList_Append(self->messages.tests, test);
        Py_XDECREF(test);
        if (failed) return false;
    }
    if (kind == SEND) self->cargo.sent_bytes += bytes;
    return true;
}

static Py_ssize_t peer_at(const Exchange *self, Py_ssize_t distance) { return (self->rank + Py_SIZE(self) + distance) % Py_SIZE(self); }

/* A contiguous piece travels from where it lies or to where it belongs, and any other through a copy. */
static void make_copies(Exchange *self) {
    for (Py_ssize_t distance = 1; distance < Py_SIZE(self); distance++)
        for (int received = self->same_for_all && distance > 1; self->fits && received < 2; received++) {
            const Piece *piece = piece_of(self, peer_at(self, distance), received);
            if (!piece->axes || !is_left(self, piece)) continue;
            char *copy = self->peers[peer_at(self, distance)].copies[received] = PyMem_Malloc(piece->bytes);
            if ((self->fits = copy) && !received) copy_piece(contiguous_piece(copy, piece->bytes), *piece);
        }
}

static bool start_pieces(Exchange *self, const Port *port, long tag) {
    for (int received = 1; received >= 0; received--)
        for (Py_ssize_t distance = 1; distance < Py_SIZE(self); distance++) {
            Py_ssize_t peer = peer_at(self, received ? -distance : distance);
            const Piece *piece = piece_of(self, peer, received);
            char *copy = self->peers[self->same_for_all && !received ? peer_at(self, 1) : peer].copies[received];
            if (is_left(self, piece) && !post(self, port, received ? RECEIVE : SEND, peer, copy ? copy : piece->data + piece->start, piece->bytes, tag))
                return false;
        }
    const Peer *mine = &self->peers[self->rank];
    if (is_left(self, &mine->sent)) copy_piece(mine->received, mine->sent);
    return true;
}

/* Returns whether all messages have ended, or -1. */
static int test_all(Exchange *self, bool *moved) {
    for (; self->messages.ended < PyList_GET_SIZE(self->messages.tests); self->messages.ended++, *moved = true) {
        PyObject *ended = PyObject_CallNoArgs(PyList_GET_ITEM(self->messages.tests, self->messages.ended));
        Py_XDECREF(ended);
        if (ended != Py_True) return ended ? 0 : -1;
    }
    return 1;
}

static int finish(Cargo *cargo, const Port *port, long tag, bool *moved) {
    Exchange *self = (Exchange *)cargo;
    if (self->stage < VOTING) {
        if (self->stage == ANNOUNCING && !accept_announcements(self, &(PyThreadState *){NULL})) return DIFFERENT;
        if (is_complete(self)) return DONE;
        if (!(self->messages.tests = PyList_New(0))) return -1;
        make_copies(self);
        self->stage = VOTING, self->messages.distance = 1, self->messages.others_fit = true;
    }
    int ended;
    while ((ended = test_all(self, moved)) > 0 && self->stage == VOTING) {
        Py_ssize_t distance = self->messages.distance;
        self->fits &= self->messages.others_fit;
        self->messages.distance *= 2;
        if (self->votes && distance < Py_SIZE(self)) {
            if (!post(self, port, RECEIVE, peer_at(self, -distance), &self->messages.others_fit, 1, tag) ||
                !post(self, port, SEND, peer_at(self, distance), &self->fits, 1, tag))
                return -1;
            continue;
        }
        if (!self->fits) return DIFFERENT;
        self->stage = MOVING;
        if (!start_pieces(self, port, tag)) return -1;
    }
    for (const Peer *peer = self->peers; ended > 0 && peer < self->peers + Py_SIZE(self); peer++)
        if (peer->copies[1]) copy_piece(peer->received, contiguous_piece(peer->copies[1], peer->received.bytes));
    return ended < 0 ? -1 : ended ? DONE : PENDING;
}

const Carrier BY_MESSAGES = {{inward, outward}, pack, unpack, finish};
