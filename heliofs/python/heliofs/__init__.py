"""Reads and writes heliofs volumes without a mount, as the fsspec file system for helio:// URLs."""

from ._filesystem import HelioFileSystem
from ._native import __version__

__all__ = ["HelioFileSystem", "__version__"]
