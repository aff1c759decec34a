from tests.inputs.conftest import client, cluster, run

__all__ = ["client", "cluster", "run"]
