"""Where a case runs: its marks `thorough` and `exhaustive` decide, and nothing else does."""

import pytest

TIERS = ("quick", "thorough", "exhaustive")


def tier_of(item):
    """Return the last tier whose mark applies to this case."""
    marked = {mark.name for mark in item.iter_markers() if mark.name in TIERS and applies(item, **mark.kwargs)}
    return max(marked, key=TIERS.index, default="quick")


def applies(item, only=None, but=()):
    """A mark applies to all cases, `only` to those with one of these ids, or to all `but` those."""
    return (only is None or has_id(item, only)) and not has_id(item, but)


def has_id(item, ids):
    """Return whether one of them is the case's id, or a part of it between dashes, as "np3" is of "adam-np3"."""
    whole = item.callspec.id if hasattr(item, "callspec") else ""
    return any(f"-{each}-" in f"-{whole}-" if each else not whole for each in listed(ids))


def listed(ids):
    return [ids] if isinstance(ids, str) else ids


def parse(text):
    """Read the option --tiers."""
    if not {*text.split(",")} <= {*TIERS}:
        raise pytest.UsageError(f"--tiers takes some of {','.join(TIERS)}, got {text!r}")
    return text.split(",")


def stale_ids(items):
    """Return the ids in marks that none of the marked cases has, as after a parameter was renamed."""
    found = {}
    for item in items:
        for node, mark in item.iter_markers_with_node():
            for ids in mark.kwargs.values() if mark.name in (*TIERS, "real_start") else ():
                for each in listed(ids):
                    key = f"{node.nodeid.partition('[')[0]}: {each}"
                    found[key] = found.get(key) or has_id(item, each)
    return [key for key, is_used in found.items() if not is_used]
