import pytest

from tests.containers.project import Project
from tests.support import containers


@pytest.fixture(scope="session")
def image():
    return containers.build()


@pytest.fixture
def engine(tmp_path, image):
    with containers.engine(tmp_path, image) as created:
        yield created


@pytest.fixture
def project(engine):
    return Project(engine)
