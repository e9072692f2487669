"""--mode pipeline: each replica of the model is cut into stages on several ranks."""
