"""Import paths, names and flags of earlier releases, in terms of today's.

`moved.py` has the tables of what has moved, and `imports.py` serves them. The other files hold plain functions and
classes. Nothing here changes another module: where an old spelling comes in, that module imports from here and says so.
"""
