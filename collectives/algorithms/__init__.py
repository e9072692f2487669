"""The reducing phase of each algorithm. `schedule.mirror` derives the phase that distributes the result."""
