"""The ways to reduce the replicas' gradients: all-reduced, compressed, scattered, exact, or not at all."""
