"""The suite's one time limit. It ends hangs, and says nothing about speed."""

import os

HANG_S = int(os.environ.get("TEST_HANG_SECONDS", "900"))
"""Several times what the longest test takes on a slow and busy machine. Set the variable to debug a hang."""
