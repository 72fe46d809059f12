"""Compares heliofs with JuiceFS on a bucket with the timing of a cloud service.

A trial runs one group of workloads on one system, with new servers and a new volume. `main` plans
the trials from the `settings` and runs each in a `sandbox`. There, `trial` starts one of the
`systems` and runs the `workloads`. `results` stores the samples, and `report` prints the tables.
benches/README.md describes the method.
"""
