"""What is going on: what each rank has called, who is missing, and how a job ends."""
