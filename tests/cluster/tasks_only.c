/* A process tracker that signals as SLURM's default, proctrack/cgroup, does, and needs no cgroups: SIGKILL goes to every
   descendant of slurmstepd, and any other signal to its children alone. slurm.py builds it, with the installed SLURM's
   VERSION and the path of its LINUXPROC plugin, which finds the processes. tests/guests/slurm.sh runs the real one. */
#include <dlfcn.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/types.h>

const char plugin_name[] = "signals only a step's tasks";
const char plugin_type[] = "proctrack/tasks";
const uint32_t plugin_version = VERSION;
extern void slurm_xfree(void **);
static void *linuxproc;
#define INHERITED(name) ((__typeof__(&name))dlsym(linuxproc, #name))

int init(void) { return (linuxproc = dlopen(LINUXPROC, RTLD_LAZY)) ? 0 : -1; }
int fini(void) { return 0; }
int proctrack_p_create(void *step) { return INHERITED(proctrack_p_create)(step); }
int proctrack_p_add(void *step, pid_t pid) { return INHERITED(proctrack_p_add)(step, pid); }
int proctrack_p_destroy(uint64_t id) { return INHERITED(proctrack_p_destroy)(id); }
uint64_t proctrack_p_find(pid_t pid) { return INHERITED(proctrack_p_find)(pid); }
bool proctrack_p_has_pid(uint64_t id, pid_t pid) { return INHERITED(proctrack_p_has_pid)(id, pid); }
int proctrack_p_wait(uint64_t id) { return INHERITED(proctrack_p_wait)(id); }
int proctrack_p_get_pids(uint64_t id, pid_t **pids, int *n) { return INHERITED(proctrack_p_get_pids)(id, pids, n); }

static long parent_of(pid_t pid) {
    char text[512] = "";
    long parent = 0;
    snprintf(text, sizeof text, "/proc/%d/stat", pid);
    FILE *file = fopen(text, "r");
    if (!file) return 0;
    if (fgets(text, sizeof text, file) && strrchr(text, ')')) sscanf(strrchr(text, ')') + 4, "%ld", &parent);
    fclose(file);
    return parent;
}

int proctrack_p_signal(uint64_t id, int number) {
    /* For SIGSTOP and SIGCONT the real tracker freezes and thaws the whole cgroup. */
    if (number == SIGKILL || number == SIGSTOP || number == SIGCONT) return INHERITED(proctrack_p_signal)(id, number);
    pid_t *pids = NULL;
    int count = 0;
    if (proctrack_p_get_pids(id, &pids, &count) == 0)
        for (int i = 0; i < count; i++)
            if (parent_of(pids[i]) == (long)id) kill(pids[i], number);
    slurm_xfree((void **)&pids);
    return 0;
}
