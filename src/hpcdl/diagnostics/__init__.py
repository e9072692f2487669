"""The flight recorder, traces and the watchdog, and the ending of a job in which a rank has failed."""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)
