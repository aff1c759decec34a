"""Registers the services with a gRPC server."""

from collections.abc import Callable
from typing import Any

import grpc

from tocsin.v1 import (
    access_pb2_grpc,
    calendar_pb2_grpc,
    cluster_pb2_grpc,
    fence_pb2_grpc,
    job_pb2_grpc,
    log_pb2_grpc,
    overview_pb2_grpc,
    queue_pb2_grpc,
    run_pb2_grpc,
    shard_pb2_grpc,
    usage_pb2_grpc,
    worker_pb2_grpc,
)
from tocsin_node.service.services import Services
from tocsin_node.shards.service import ShardService


def register_services(
    services: Services, shards: ShardService, server: grpc.aio.Server
) -> dict[str, object]:
    """Returns the services by name.

    The server must use `RoutingInterceptor`, which gives each handler its `CallContext`.
    """
    registrations: dict[str, tuple[Callable[[Any, grpc.aio.Server], None], object]] = {
        "JobService": (job_pb2_grpc.add_JobServiceServicer_to_server, services.jobs),
        "RunService": (run_pb2_grpc.add_RunServiceServicer_to_server, services.runs),
        "LogService": (log_pb2_grpc.add_LogServiceServicer_to_server, services.logs),
        "WorkerService": (worker_pb2_grpc.add_WorkerServiceServicer_to_server, services.workers),
        "QueueService": (queue_pb2_grpc.add_QueueServiceServicer_to_server, services.queues),
        "FenceService": (fence_pb2_grpc.add_FenceServiceServicer_to_server, services.fences),
        "CalendarService": (
            calendar_pb2_grpc.add_CalendarServiceServicer_to_server,
            services.calendars,
        ),
        "ClusterService": (cluster_pb2_grpc.add_ClusterServiceServicer_to_server, services.cluster),
        "AccessService": (access_pb2_grpc.add_AccessServiceServicer_to_server, services.access),
        "OverviewService": (
            overview_pb2_grpc.add_OverviewServiceServicer_to_server,
            services.overview,
        ),
        "UsageService": (usage_pb2_grpc.add_UsageServiceServicer_to_server, services.usage),
        "ShardService": (shard_pb2_grpc.add_ShardServiceServicer_to_server, shards),
    }
    for add, service in registrations.values():
        add(service, server)
    return {name: service for name, (_, service) in registrations.items()}
