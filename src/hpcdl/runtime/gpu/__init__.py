"""Run compiled calls on GPU memory. Start at call.py.

route.py        which way a call's data takes, and why: a pure function
offer.py        what a rank knows for that choice, and how the ranks agree on it
call.py         takes the call's turn on the communication stream, and runs its one transport
ipc/            inside a node: kernels write to the peers' slots, and add straight from their own
mpi.py          messages by MPI, on device pointers or through pinned memory; message_queues.py holds them
nccl/           messages by NCCL
short.py        short arrays, which are added on the host
native.py       MPI's own all-reduce
kernels.py      launches kernel.cu, which does all copies and additions, through driver.py
"""
