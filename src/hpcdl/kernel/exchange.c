/* An exchange: each rank sends each other a piece of any length. Nothing is compiled, so the lengths may change with
   every call. It is the same on one node (exchange_memory.c) and on several (exchange_messages.c):

   1. With the check, each rank announces to all what it sends and what it expects. Short pieces travel along.
   2. So each can tell whether the lengths fit on all ranks. If not, the exchange ends, and no array has changed.
   3. The ranks vote only on what the announcements cannot show: whether a rank gets the memory for long pieces, and
      whether a piece would land on one that is sent. Without a vote, the short pieces go to their places now.
   4. The other pieces follow. */
#include "exchange.h"

enum { ALIGNMENT = 16 };
_Static_assert(sizeof(Announcement) == 40, "as in counts/between_nodes.py");

static Py_ssize_t aligned(Py_ssize_t bytes) { return (bytes + ALIGNMENT - 1) / ALIGNMENT * ALIGNMENT; }

/* Sums of these compare sequences of values. */
uint64_t checksum(uint64_t value, uint64_t position) {
    uint64_t mixed = value;
    for (int i = 0; i < 3; i++) mixed = (mixed + position) * UINT64_C(0x9E3779B97F4A7C15), mixed ^= mixed >> 32;
    return mixed;
}

/* ---- places */

Py_ssize_t total_bytes(Exchange *self, bool received) {
    Py_ssize_t bytes = 0;
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) bytes += Py_MAX(0, piece_of(self, rank, received)->bytes);
    return bytes;
}

/* Place the pieces, whose lengths are known, in an array: at `starts`, or else back to back and filling it. */
bool cut(Exchange *self, const Piece *whole, const Py_ssize_t *starts, bool received) {
    Py_ssize_t end = 0;
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) {
        Piece *piece = piece_of(self, rank, received);
        Py_ssize_t bytes = piece->bytes, start = starts ? starts[rank] : end;
        if (bytes && start + bytes > whole->bytes) return false;
        for (Py_ssize_t earlier = 0; received && bytes && start < end && earlier < rank; earlier++) {
            const Piece *other = &self->peers[earlier].received;
            if (Py_MAX(start, other->start) < Py_MIN(start + bytes, other->start + other->bytes)) return false;
        }
        *piece = *whole;
        piece->start = start, piece->bytes = bytes;
        end = Py_MAX(end, start + bytes);
    }
    return starts || end == whole->bytes;
}

static bool intersect(Bounds one, Bounds other) { return Py_MAX(one.low, other.low) < Py_MIN(one.high, other.high); }

/* Whether no piece would overwrite one that is sent. In MPI's in-place forms the rank's own piece is where it belongs. */
bool is_apart(const Exchange *self) {
    const Peer *mine = &self->peers[self->rank];
    bool is_in_place = self->may_be_in_place && !mine->sent.axes && !mine->received.axes &&
                       bounds_of(&mine->sent).low == bounds_of(&mine->received).low;
    Bounds sent[Py_SIZE(self)], all = {UINTPTR_MAX, 0};
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) {
        sent[rank] = self->peers[rank].sent.bytes ? bounds_of(&self->peers[rank].sent) : (Bounds){UINTPTR_MAX, 0};
        all = (Bounds){Py_MIN(all.low, sent[rank].low), Py_MAX(all.high, sent[rank].high)};
    }
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) {
        if (!self->peers[rank].received.bytes || (is_in_place && rank == self->rank)) continue;
        Bounds received = bounds_of(&self->peers[rank].received);
        for (Py_ssize_t other = 0; intersect(received, all) && other < Py_SIZE(self); other++)
            if (intersect(received, sent[other])) return false;
    }
    return true;
}

/* Whether the received pieces, each a whole array, surely have no byte in common. */
bool are_disjoint(const Exchange *self) {
    Bounds bounds[Py_SIZE(self)], earlier = {UINTPTR_MAX, 0};
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) {
        const Piece *piece = &self->peers[rank].received;
        bounds[rank] = piece->bytes ? bounds_of(piece) : (Bounds){UINTPTR_MAX, 0};
        for (Py_ssize_t other = 0; intersect(bounds[rank], earlier) && other < rank; other++)
            if (intersect(bounds[rank], bounds[other]) && !interleave(piece, &self->peers[other].received)) return false;
        earlier = (Bounds){Py_MIN(earlier.low, bounds[rank].low), Py_MAX(earlier.high, bounds[rank].high)};
    }
    return true;
}

static bool place_received(Exchange *self) {
    if (self->new_dtype) {
        View view;
        Py_XSETREF(self->out, allocate(self->out, self->new_dtype, total_bytes(self, true) / self->row_bytes, self->row));
        if (!self->out || !view_of(self->out, true, &view)) return PyErr_Clear(), false;
        self->whole = view.whole;
    }
    return cut(self, &self->whole, NULL, true) && is_apart(self);
}

/* ---- announcements */

void announce(Exchange *self, Announcement *mine) {
    bool fills_out = self->knows == TOTAL && self->whole.bytes;
    Announcement head = {.bytes = aligned(sizeof *mine + Py_SIZE(self) * sizeof *mine->to), .rank = self->rank, .knows = self->knows,
                         .allocates = self->new_dtype || self->whole.axes, .offers_direct = self->memory.is_direct,
                         .expected = fills_out ? self->whole.bytes : 0, .kind = self->kind, .kinds = self->kinds};
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) {
        const Peer *peer = &self->peers[rank];
        mine->to[rank] = (__typeof__(*mine->to)){peer->sent.bytes, 0};
        head.longest = Py_MAX(head.longest, peer->sent.bytes);
        head.allocates |= peer->sent.axes || peer->received.axes; /* a message needs a contiguous copy */
        head.may_overlap |= fills_out && peer->sent.bytes && intersect(bounds_of(&self->whole), bounds_of(&peer->sent));
        if (self->knows == EACH) head.expected += checksum(peer->received.bytes, rank);
    }
    *mine = head;
}

static Piece attached(const Announcement *from, Py_ssize_t receiver) {
    return contiguous_piece((char *)from + from->to[receiver].place * ALIGNMENT, from->to[receiver].bytes);
}

static void copy_short(const Exchange *self, const Piece *target, Py_ssize_t sender, Py_ssize_t receiver) {
    Piece source = sender == self->rank ? self->peers[receiver].sent : attached(self->peers[sender].announced, receiver);
    copy_bytes(target, 0, &source, 0, source.bytes);
}

/* Append the short pieces to a copy of any rank's announcement: for the receivers whose byte is set, or else for all. */
void attach_pieces(const Exchange *self, Announcement *copy, const char *receivers) {
    Py_ssize_t first = aligned(sizeof *copy + Py_SIZE(self) * sizeof *copy->to), end = first;
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) {
        Py_ssize_t bytes = copy->to[rank].bytes, place = self->same_for_all ? first : end;
        if (!bytes || bytes > self->short_bytes || rank == copy->rank || (receivers && !receivers[rank])) continue;
        copy->to[rank].place = place / ALIGNMENT;
        if (place < end) continue;
        Piece target = attached(copy, rank);
        copy_short(self, &target, copy->rank, rank);
        end += aligned(bytes);
    }
    copy->bytes = end;
}

static bool gets_what_it_expects(const Exchange *self, Py_ssize_t receiver) {
    const Announcement *theirs = self->peers[receiver].announced;
    uint64_t sum = 0;
    for (Py_ssize_t rank = 0; theirs->knows != ANY && rank < Py_SIZE(self); rank++) {
        uint64_t bytes = self->peers[rank].announced->to[receiver].bytes;
        sum += theirs->knows == EACH ? checksum(bytes, rank) : bytes;
    }
    return sum == theirs->expected;
}

/* Steps 2 and 3, up to the vote. Returns whether the exchange goes on, the same on all ranks. */
bool accept_announcements(Exchange *self, PyThreadState **thread) {
    uint64_t kind = 0, kinds = 0;
    Py_ssize_t shortest = PY_SSIZE_T_MAX;
    bool allocates = false;
    self->fits = true, self->votes = !self->short_bytes;
    for (Py_ssize_t rank = 0; rank < Py_SIZE(self); rank++) {
        const Announcement *theirs = self->peers[rank].announced;
        if (!kind) kind = theirs->kind;
        if ((theirs->kind && theirs->kind != kind) || (self->short_bytes && !gets_what_it_expects(self, rank))) return false;
        Piece *received = &self->peers[rank].received;
        if (received->bytes == UNKNOWN) received->bytes = theirs->to[self->rank].bytes;
        self->fits &= received->bytes == (Py_ssize_t)theirs->to[self->rank].bytes;
        kinds += theirs->kinds, allocates |= theirs->allocates, self->votes |= theirs->may_overlap;
        self->longest = Py_MAX(self->longest, theirs->longest);
        shortest = Py_MIN(shortest, (Py_ssize_t)theirs->longest);
        self->memory.is_direct &= theirs->offers_direct;
    }
    bool is_spread = self->longest - shortest >= shortest / 100 * self->spread_percent;
    if (kinds || (self->is_too_long = self->longest > self->most_bytes && is_spread)) return false;
    self->votes |= allocates && self->longest > self->short_bytes;
    if (*thread) PyEval_RestoreThread(*thread); /* the result may have to be allocated */
    *thread = NULL;
    self->fits = self->fits && (self->is_placed || place_received(self));
    self->delivered = self->votes ? 0 : self->short_bytes;
    for (Py_ssize_t rank = 0; self->fits && rank < Py_SIZE(self); rank++) {
        const Piece *received = &self->peers[rank].received;
        if (received->bytes && !is_left(self, received)) copy_short(self, received, rank, self->rank);
    }
    return true;
}
