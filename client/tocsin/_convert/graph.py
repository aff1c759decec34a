"""Converts a job graph from its message."""

from __future__ import annotations

from tocsin._convert.common import optional_time
from tocsin.graph import GraphNode, JobGraph
from tocsin.v1 import overview_pb2


def from_graph(message: overview_pb2.JobGraph) -> JobGraph:
    return JobGraph(
        job=message.job,
        time=optional_time(message, "time"),
        previous_time=optional_time(message, "previous_time"),
        next_time=optional_time(message, "next_time"),
        nodes=tuple(map(_from_node, message.nodes)),
    )


def _from_node(message: overview_pb2.GraphNode) -> GraphNode:
    return GraphNode(
        job=message.job,
        level=message.level,
        needs=tuple(message.needs),
        after=tuple(message.after),
        state=message.state,
        from_time=optional_time(message, "from_time"),
        to_time=optional_time(message, "to_time"),
        count=message.count,
        succeeded_count=message.succeeded_count,
        truncated=message.truncated,
        run=message.run,
        reason=message.reason,
        omitted_count=message.omitted_count,
    )
