"""Servers that simulate a cloud bucket and a long-distance link on loopback."""
