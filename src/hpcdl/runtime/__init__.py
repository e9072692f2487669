"""Runs a collective: compiles the call's signature into a plan, and executes it over a transport."""
