import pytest

from tests.support import containers


@pytest.fixture(scope="session")
def image():
    return containers.build()


@pytest.fixture
def engine(tmp_path, image):
    with containers.engine(tmp_path, image) as created:
        yield created
