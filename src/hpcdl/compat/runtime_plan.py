"""Release 8368694's Plan.run."""

from hpcdl.runtime.plan import Plan


def run(self: Plan) -> None:
    """Run the collective once, as calling the plan does, without returning the result."""
    self()


Plan.run = run  # type: ignore[attr-defined]
