"""The plugins that torch and pytest load in every program of an environment.

They stand outside `hpcdl`, whose import would give each such program NumPy and an excepthook. PYTEST_DONT_REWRITE,
since torch may have imported this package before pytest starts.
"""
