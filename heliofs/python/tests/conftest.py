"""One cluster for all tests, and a directory for each."""

import os
import secrets
from collections.abc import Iterator
from contextlib import closing

import pytest
from cluster import Cluster, heliofs

from heliofs import HelioFileSystem
from heliofs._clients import CLIENTS


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    for name in [name for name in os.environ if name.startswith(("HELIOFS_", "AWS_"))]:
        del os.environ[name]
    (directory / "token").touch(0o600)
    (directory / "token").write_text(secrets.token_hex())
    heliofs("cert", "create", "--dir", directory / "tls", "localhost,127.0.0.1")
    os.environ.update(
        HELIOFS_TOKEN_FILE=f"{directory}/token",
        HELIOFS_TLS_CA=f"{directory}/tls/ca.pem",
        XDG_CONFIG_HOME=f"{directory}/config",
        XDG_CACHE_HOME=f"{directory}/cache",
        AWS_EC2_METADATA_DISABLED="true",
    )
    with closing(Cluster(directory, 3)) as nodes, closing(CLIENTS):
        nodes.form()
        yield nodes


@pytest.fixture(scope="session")
def volume(cluster: Cluster) -> str:
    return cluster.format("data")


@pytest.fixture
def fs(cluster: Cluster) -> HelioFileSystem:
    return HelioFileSystem()


@pytest.fixture
def other(cluster: Cluster) -> HelioFileSystem:
    """Its options differ, so it has a session and caches of its own."""
    return HelioFileSystem(io_timeout=60)


@pytest.fixture
def root(fs: HelioFileSystem, volume: str) -> str:
    path = f"{volume}/{secrets.token_hex(4)}"
    fs.mkdir(path)
    return path
