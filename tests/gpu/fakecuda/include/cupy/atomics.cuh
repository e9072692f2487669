// In place of CuPy's own: no kernel here needs them.
