"""Starts processes, S3 servers, clusters and mounts for the tests and benchmarks in Python.

The caller ends what it has started. Most callers run in a `sandbox`, or in the lab of the operator
histories, which do that for them.
"""
