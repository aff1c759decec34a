"""Host clocks, and the cluster time that nodes derive from them."""

from tocsin_node.clock.clocks import MAX_SKEW_MS, Clock, ClusterClock, HostClock, SharedClock

__all__ = ["MAX_SKEW_MS", "Clock", "ClusterClock", "HostClock", "SharedClock"]
