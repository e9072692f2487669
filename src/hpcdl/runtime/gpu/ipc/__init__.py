"""Send GPU arrays inside a node through slots that CUDA IPC maps. Start at transport.py."""
