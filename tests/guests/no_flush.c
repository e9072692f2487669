/* Preloaded into MPICH's ranks. After its last barrier, MPI_Finalize flushes each connection, and waits for ever if the peer
   has exited meanwhile, as it often has in an emulator. All messages have arrived by then, so skip the flush. */
void *ucp_disconnect_nb(void *endpoint) { return (void)endpoint, (void *)0; }
