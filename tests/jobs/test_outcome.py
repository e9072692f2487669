"""The function that decides a job's status and requeue, on the whole table of endings: no process is started."""

from signal import SIGINT, SIGTERM, SIGUSR1, SIGUSR2

import pytest
from cluster import stops
from cluster.endings import CASES, COMPLETED, LAUNCHERS, LOST, REQUEUED, TABLE, keeps_the_rule

from hpcdl.jobs.outcome import Report, decide


def report_of(ends, *signals, size=2, is_certain=False, is_listening=True):
    known = {str(rank): status for rank, status in enumerate(ends) if status is not LOST}
    started = {str(rank) for rank in range(len(ends))}
    return Report(is_certain, size * bool(ends), started, is_listening, {*signals} - {0}, known)


@pytest.mark.thorough
@pytest.mark.parametrize(("name", "launcher"), CASES)
def test_the_evidence_of_each_ending_gives_its_state(name, launcher):
    row = TABLE[name]
    is_listening = row.saved or not name.endswith(("launching", "starting"))
    status, ends = row.statuses[LAUNCHERS.index(launcher)], row.ends
    is_noted = ends == (75, 75) and "os_exit" not in name
    if is_noted:
        status, ends = 0, (0, 0)
    is_certain = launcher != "srun" and not name.endswith("filtered")
    report = report_of(() if launcher == "srun" else ends, row.signal, is_certain=is_certain, is_listening=is_listening)
    report.stopped = {"0", "1"} if is_noted else set()
    report.has_agreed = report.has_timed_out = name == "job-limit-saving"
    outcome = decide(report, status, is_asked=row.is_asked, is_cancelled=row.is_cancelled)
    assert (outcome.status == 0, outcome.requeue) == (row.state == COMPLETED, row.state == REQUEUED)
    assert outcome.status == 75 or not outcome.requeue


def test_in_every_row_a_job_that_is_queued_again_has_saved():
    rows = [(name, TABLE[name].state, TABLE[name].saved and each not in TABLE[name].unsaved) for name, each in CASES]
    rows += [(name, *stops.expected(name, launcher)) for name, launcher in stops.CASES]
    assert [row for row in rows if not keeps_the_rule(*row)] == []


@pytest.mark.parametrize(("ends", "launcher_status"), [((), 137), ((0, 137), 9), ((0, LOST), 0), ((0, 1), 1)])
def test_one_ranks_stop_is_no_stop_if_another_dies_while_it_saves(ends, launcher_status):
    report = report_of(ends, SIGUSR1)
    report.stopped = {"0"}
    outcome = decide(report, launcher_status, is_asked=True, is_cancelled=False)
    assert outcome.status not in (0, 75) and not outcome.requeue


@pytest.mark.parametrize(("end", "status"), [(137, 75), (LOST, 75), (1, 9)])
def test_a_rank_that_has_stopped_may_be_killed_for_another_ones_os_exit(end, status):
    """MPICH's mpiexec then returns 75, or the number of its own signal."""
    report = report_of((75, end), SIGUSR1)
    report.stopped = {"1"}
    assert decide(report, 9, is_asked=True, is_cancelled=False)[:2] == (status, status == 75)


@pytest.mark.parametrize(("ends", "is_cut_off"), [((75, 75), False), ((75, 137), True), ((75, LOST), True)])
def test_the_log_says_if_a_stop_has_killed_a_rank(ends, is_cut_off):
    outcome = decide(report_of(ends, SIGUSR1), 75, is_asked=True, is_cancelled=False)
    assert outcome.status == 75 and ("a save may be incomplete" in outcome.warning) == is_cut_off


@pytest.mark.parametrize(
    ("ends", "launcher_status", "signal", "status"),
    [
        ((0, 0), 0, SIGTERM, 75),
        ((), 0, SIGTERM, 75),
        ((143, LOST), 15, SIGTERM, 75),
        ((143, LOST), 143, SIGUSR1, 75),
        ((143, 14), 143, SIGTERM, 75),  # Open MPI aborts a rank whose peer's socket has closed
        ((), 143, SIGTERM, 75),
        ((143, 14), 14, SIGTERM, 75),
        ((14, 143), 14, SIGTERM, 75),
        ((), 14, SIGTERM, 75),
        ((14, 1), 14, SIGTERM, 14),
        ((143, 139), 143, SIGTERM, 139),
        ((0, 0), 0, SIGUSR1, 0),
        ((1, 143), 1, SIGTERM, 1),
        ((143, 1), 1, SIGTERM, 1),  # a rank that aborts the job may be the last to end
        ((137, 143), 137, SIGTERM, 137),
        ((), 137, SIGTERM, 137),
        ((0, LOST), 0, SIGTERM, 1),
    ],
)
def test_a_preempted_job_continues_if_sigterm_has_ended_it_and_nothing_has_failed(
    ends, launcher_status, signal, status
):
    report = report_of(ends, signal)
    report.is_preempted = True
    assert decide(report, launcher_status, is_asked=False, is_cancelled=False)[:2] == (status, status == 75)


@pytest.mark.parametrize("ends", [(0, 0), ()])
def test_a_preempted_program_that_ignores_sigterm_and_exits_with_0_has_finished(ends):
    report = report_of(ends, SIGTERM)
    report.is_preempted = report.has_finished = True
    assert decide(report, 0, is_asked=False, is_cancelled=False)[:2] == (0, False)


@pytest.mark.parametrize("is_denied", [False, True])
@pytest.mark.parametrize("stopped", [{"0"}, {"0", "1"}])
@pytest.mark.parametrize(("ends", "launcher_status"), [((), 143), ((143, 137), 15), ((), 137), ((), 1)])
def test_sigterm_may_end_ranks_once_all_have_stopped_or_if_it_is_a_preemptions(
    ends, launcher_status, stopped, is_denied
):
    report = report_of(ends, SIGTERM)
    report.size, report.stopped, report.is_preempted = 2, stopped, True
    report.is_preemption_denied = is_denied
    outcome = decide(report, launcher_status, is_asked=False, is_cancelled=False)
    assert outcome.requeue == ((len(stopped) == 2 or not is_denied) and launcher_status in (15, 143))


@pytest.mark.parametrize("has_timed_out", [False, True])
@pytest.mark.parametrize(
    ("ends", "launcher_status"), [((143, 137), 15), ((143, 14), 143), ((), 143), ((1, 143), 1), ((), 137)]
)
def test_a_partly_stopped_job_continues_only_if_the_time_limit_has_ended_it(ends, launcher_status, has_timed_out):
    report = report_of(ends, SIGUSR1, SIGTERM)
    report.stopped, report.has_timed_out = {"0"}, has_timed_out
    outcome = decide(report, launcher_status, is_asked=True, is_cancelled=False)
    assert outcome.requeue == (has_timed_out and launcher_status in (15, 143))


@pytest.mark.parametrize("has_agreed", [False, True])
@pytest.mark.parametrize("stopped", [set(), {"0"}, {"0", "1"}])
def test_a_stop_that_the_limit_cuts_off_is_unconfirmed_and_a_program_that_runs_on_has_none(stopped, has_agreed):
    report = report_of((143, 137), SIGUSR1, SIGTERM)
    report.stopped, report.has_timed_out, report.has_agreed = stopped, True, has_agreed
    outcome = decide(report, 15, is_asked=True, is_cancelled=False)
    assert (outcome.requeue and not outcome.is_confirmed) == outcome.requeue == (bool(stopped) or has_agreed)


@pytest.mark.parametrize(
    ("ends", "launcher_status", "stopped", "left_waiting", "is_confirmed"),
    [
        ((0, 0), 0, "01", "", True),
        ((0, 0), 0, "0", "", True),
        ((75, 75), 75, "", "", True),
        ((), 0, "01", "", True),
        ((0, 0), 0, "01", "1", False),
        ((), 0, "01", "1", False),
        ((75, 137), 75, "", "", False),
    ],
)
def test_a_stop_is_confirmed_if_each_program_exits_by_itself(
    ends, launcher_status, stopped, left_waiting, is_confirmed
):
    report = report_of(ends, SIGUSR1)
    report.stopped, report.left_waiting = set(stopped), set(left_waiting)
    outcome = decide(report, launcher_status, is_asked=True, is_cancelled=False)
    assert (outcome.requeue, outcome.is_confirmed) == (True, is_confirmed)


STATUSES = {
    "the launcher's own": (report_of((1, 143)), 3, 3),
    "a crashed launcher": (report_of((143, 2)), 139, 2),
    "a killed rank, and one that misses it": (report_of((137, 1)), 137, 137),
    "a killed launcher": (report_of((143, LOST)), 137, 137),
    "a failure that the launcher hides": (report_of((0, 4)), 0, 4),
    "killed ranks that the launcher hides": (report_of((143, 143)), 0, 143),
    "a stop and a crashed launcher": (report_of((75, 75)), 139, 75),
    "a stop and a killed rank, as MPICH adds them": (report_of((75, 137)), 75, 75),
    "a stop and a crash, as MPICH adds them": (report_of((75, 1)), 75, 1),
    "a tool in LAUNCH that has found an error": (report_of((0, 0)), 9, 9),
    "a failed launcher and a silent rank": (report_of((0,), is_certain=True), 1, 1),
    "a silent program's own 10": (report_of((), is_listening=False), 10, 10),
    "SIGUSR1 that kills a running program": (report_of((138, LOST)), 138, 138),
}


@pytest.mark.parametrize("case", STATUSES)
def test_the_status_is_that_of_the_cause(case):
    report, launcher_status, status = STATUSES[case]
    assert decide(report, launcher_status, is_asked=False, is_cancelled=False)[:2] == (status, False)


@pytest.mark.parametrize(
    ("ends", "signal", "requeue"),
    [
        ((75, 0), SIGTERM, True),
        ((75, 75), SIGUSR2, True),
        ((75, 75), SIGINT, False),
        ((75, 143), SIGUSR1, True),
        ((75, 143), SIGTERM, False),
    ],
)
def test_neither_ctrl_c_nor_a_launchers_abort_is_a_request(ends, signal, requeue):
    assert decide(report_of(ends, signal), 75, is_asked=False, is_cancelled=False)[:2] == (75, requeue)


@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("launcher_status", [138, 10])
def test_ranks_that_sigusr1_kills_as_they_start_are_requeued_unless_cancelled(launcher_status, is_cancelled):
    outcome = decide(report_of((), is_listening=False), launcher_status, is_asked=True, is_cancelled=is_cancelled)
    assert outcome[:2] == (75, not is_cancelled) and not outcome.is_confirmed


@pytest.mark.parametrize(
    ("ends", "warning"), [((), "the ranks have sent no"), ((0,), "1 of 2 ranks have"), ((0, 0), "")]
)
def test_where_no_report_can_arrive_the_launchers_success_holds_with_a_warning(ends, warning):
    outcome = decide(report_of(ends), 0, is_asked=False, is_cancelled=False)
    assert outcome.status == 0 and outcome.warning.startswith(warning) and bool(outcome.warning) == bool(warning)
