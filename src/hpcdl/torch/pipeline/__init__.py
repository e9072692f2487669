"""Pipeline and tensor parallelism: stages, the links between them, and the sum over replicas."""
