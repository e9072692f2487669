"""What a schedule takes: counted, by closed forms, and on a clock."""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)
