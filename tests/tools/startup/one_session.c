/* Preloaded by conftest.py: MPICH's launcher gives each rank a process group, as Open MPI's does, instead of a session.

   With automatic group scheduling (sched(7), "The autogroup feature"), Linux shares the cores between sessions, and
   sched_yield gives way only within one. So where ranks outnumber cores, those that wait keep their full share. */
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

pid_t setsid(void) {
    if (strcmp(program_invocation_short_name, "hydra_pmi_proxy") != 0) return (pid_t)syscall(SYS_setsid);
    return setpgid(0, 0) == 0 ? getpid() : -1;
}
