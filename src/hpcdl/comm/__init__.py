"""Who takes part, and where they meet. Knows no arrays."""
