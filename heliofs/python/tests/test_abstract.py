"""The conformance suite that comes with fsspec."""

import pytest
from fsspec.tests import abstract

from heliofs import HelioFileSystem


class TestConformance(
    abstract.AbstractFixtures,
    abstract.AbstractCopyTests,
    abstract.AbstractGetTests,
    abstract.AbstractOpenTests,
    abstract.AbstractPipeTests,
    abstract.AbstractPutTests,
):
    @pytest.fixture
    def fs(self):
        return HelioFileSystem()

    @pytest.fixture
    def fs_path(self, root):
        return root
