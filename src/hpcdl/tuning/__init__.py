"""Which algorithm? Sizes and words in, a name out."""
