"""Runs PostgreSQL and SQLite on mounts under faults: docs/design/databases.md."""
