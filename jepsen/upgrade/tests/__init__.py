"""Tests of the checker, which need no cluster."""
