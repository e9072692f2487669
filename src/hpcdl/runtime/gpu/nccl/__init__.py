"""Send GPU arrays by NCCL. Start at transport.py."""
