"""Compares random system calls on mounts with a local directory: docs/design/differential.md."""
