from tests.support.raft import hand_syncer, new_cluster, no_pickle

__all__ = ["hand_syncer", "new_cluster", "no_pickle"]
