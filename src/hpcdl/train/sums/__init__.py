"""How the gradients of the replicas become one: all-reduced, compressed, scattered, exact, or not at all."""
