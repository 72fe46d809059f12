"""Tests of the database workload that need no cluster."""
