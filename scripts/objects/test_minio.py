"""The functional tests of minio's SDK, one by one: their own runner ends at the first failure, and passes what is not implemented."""

import os

import minio
import pytest
import tests as theirs


@pytest.fixture(scope="module", autouse=True)
def client(tmp_path_factory):
    os.chdir(tmp_path_factory.mktemp("minio"))
    host = os.environ["GATEWAY"].removeprefix("https://")
    theirs._client = minio.Minio(host, os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"])
    theirs._is_aws, theirs._test_file, theirs._large_file = False, "small", "large"
    for name, mib in ("small", 1), ("large", 11):
        with open(name, "wb") as file:
            file.write(os.urandom(mib << 20))


@pytest.mark.parametrize("name", [name for name in dir(theirs) if name.startswith("test_")])
def test(name):
    getattr(theirs, name)({"name": name})
