"""Where the parameters are: replicated, with a sharded optimiser, sharded, or in pipeline stages."""
