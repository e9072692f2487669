/* The least that a checked broadcast can cost between two hosts of equal size, beside MPI's own, without hpcdl or Python.

   For all ranks to get one error, each must hear from all others before it returns. That takes a flag within each node
   and one message each way. MPI_Bcast sends one message, and its root does not wait. Where the hosts share cores, the
   result depends on which ranks the scheduler puts together: bind them with taskset to see that.

       mpicc -O2 -o floor benchmarks/speed/collectives/broadcast_floor.c && mpiexec -n 4 --map-by ppr:2:node ./floor */
#include <mpi.h>
#include <sched.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { WAYS = 3, ROUNDS = 41, LEAD_IN = 2, CALLS = 198, CODE_BYTES = 16, MOST_BYTES = 1024 };

typedef struct {
    _Alignas(128) _Atomic long calls; /* that a rank has entered; for the leader, that the node has ended */
    char data[CODE_BYTES + MOST_BYTES];
} Slot;

static int rank, size, local_rank, local_size, nbytes;
static char data[CODE_BYTES + MOST_BYTES];
static Slot *slots;

static void broadcast(int root) { MPI_Bcast(data, nbytes, MPI_BYTE, root, MPI_COMM_WORLD); }

static void barrier(int root) { (void)root, MPI_Barrier(MPI_COMM_WORLD); }

/* It moves the bytes of a check, but compares nothing. */
static void checked(int root) {
    static long calls;
    calls++;
    if (local_rank) {
        if (rank == root) memcpy(slots[local_rank].data, data, nbytes);
        slots[local_rank].calls = calls;
        while (slots->calls < calls) sched_yield();
        return;
    }
    for (int i = 1; i < local_size; i++)
        while (slots[i].calls < calls) sched_yield();
    int peer = local_size - rank, has_root = root / local_size == rank / local_size;
    MPI_Sendrecv(has_root && root != rank ? slots[root - rank].data : data, CODE_BYTES + has_root * nbytes, MPI_BYTE, peer, 0,
                 slots->data, sizeof slots->data, MPI_BYTE, peer, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
    slots->calls = calls;
}

/* Returns the slowest rank's microseconds per call. The root rotates, as in map.py. */
static double block(void (*call)(int)) {
    MPI_Barrier(MPI_COMM_WORLD);
    for (int i = 0; i < LEAD_IN; i++) call(i % size);
    double began = MPI_Wtime();
    for (int i = LEAD_IN; i < LEAD_IN + CALLS; i++) call(i % size);
    double us = (MPI_Wtime() - began) / CALLS * 1e6;
    MPI_Allreduce(MPI_IN_PLACE, &us, 1, MPI_DOUBLE, MPI_MAX, MPI_COMM_WORLD);
    return us;
}

static int compare(const void *one, const void *other) {
    double difference = *(const double *)one - *(const double *)other;
    return (difference > 0) - (difference < 0);
}

int main(int argc, char **argv) {
    int provided, unit;
    MPI_Comm node;
    MPI_Win window;
    MPI_Aint length;
    MPI_Init_thread(&argc, &argv, MPI_THREAD_MULTIPLE, &provided); /* as mpi4py does */
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    MPI_Comm_split_type(MPI_COMM_WORLD, MPI_COMM_TYPE_SHARED, 0, MPI_INFO_NULL, &node);
    MPI_Comm_rank(node, &local_rank);
    MPI_Comm_size(node, &local_size);
    if (size != 2 * local_size || local_rank != rank % local_size) {
        fprintf(stderr, "rank %d of %d is rank %d of %d on its host: fill two hosts equally, one after the other\n", rank, size,
                local_rank, local_size);
        MPI_Abort(MPI_COMM_WORLD, 2);
    }
    char *memory;
    MPI_Win_allocate_shared(local_rank ? 0 : (local_size + 1) * sizeof(Slot), 1, MPI_INFO_NULL, node, &memory, &window);
    MPI_Win_shared_query(window, 0, &length, &unit, &memory);
    slots = (Slot *)(memory + -(size_t)memory % _Alignof(Slot));
    slots[local_rank].calls = 0;

    void (*ways[WAYS])(int) = {broadcast, barrier, checked};
    for (nbytes = 16; nbytes <= MOST_BYTES; nbytes *= 64) {
        double us[WAYS][ROUNDS], median[WAYS];
        for (int round = 0; round < ROUNDS; round++)
            for (int way = 0; way < WAYS; way++) us[way][round] = block(ways[way]);
        for (int way = 0; way < WAYS; way++) {
            qsort(us[way], ROUNDS, sizeof(double), compare);
            median[way] = us[way][ROUNDS / 2];
        }
        if (!rank)
            printf("%4d B: MPI_Bcast %.1f us; MPI_Barrier %.2f times that, the checked broadcast %.2f\n", nbytes, median[0],
                   median[1] / median[0], median[2] / median[0]);
    }
    MPI_Win_free(&window);
    MPI_Finalize();
}
