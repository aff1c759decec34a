"""Host clocks, and the cluster time that nodes derive from them."""

from tocsin_node.clock.clocks import Clock, ClusterClock, HostClock, SharedClock

__all__ = ["Clock", "ClusterClock", "HostClock", "SharedClock"]
