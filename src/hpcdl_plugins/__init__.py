"""The plugin that pytest loads in every run of an environment.

It stands outside `hpcdl`, whose import would give each such run NumPy and an excepthook.
"""
