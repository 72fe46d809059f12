"""Upgrades two regions from an earlier release while programs use their mounts."""
