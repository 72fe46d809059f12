"""Measures what a volume costs after it has been in use for a while."""
