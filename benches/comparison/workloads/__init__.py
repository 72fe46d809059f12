"""The groups of workloads. Each module's `run` measures its workloads on one system.

A verification must not warm a cache for a later measurement, so some of them come at the end of
their group. If you change a workload, raise `results.FORMAT`.
"""
