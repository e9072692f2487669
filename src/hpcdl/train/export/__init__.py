"""The trained model, in files that load without hpcdl."""
