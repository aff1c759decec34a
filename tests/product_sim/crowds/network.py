"""A worker's network: a load balancer, an older protocol, and a record of its frames."""

import copy

from google.protobuf.message import Message

from tests.scheduler_sim import network
from tocsin._transport.directory import SHARD

BALANCER = "balancer.example:7102"
# The optional fields of a session's frames that an old worker neither sends nor reads.
NEW_FIELDS = {
    "AttemptDetails": {"signalled_by", "result_error"},
    "Assignments": {"log_delay"},
    "Completions": {"logs"},
    "Completions.Item": {"parts"},
    "Event": {"failed_run_count", "undone_count", "labels", "description", "job_change_time"},
    "Hello": {"listing_handlers", "reads_ready_in", "machine"},
    "Pace": {"ready_in", "crowded"},
    "SessionResponse": {"log_acks"},
    "StandbyPlan": {"proxy_connections"},
    "Welcome": {"reads_logs", "queues"},
}


def without_new_fields(message):
    old = copy.deepcopy(message)
    _clear_new_fields(old)
    return old


def _clear_new_fields(message):
    for name in NEW_FIELDS.get(message.DESCRIPTOR.full_name.removeprefix("tocsin.v1."), ()):
        message.ClearField(name)
    for field, value in message.ListFields():
        if field.message_type is None or field.message_type.GetOptions().map_entry:
            continue
        for part in [value] if isinstance(value, Message) else value:
            _clear_new_fields(part)


class Endpoint(network.Endpoint):
    def __init__(self, sim, worker, token):
        super().__init__(sim, worker.session_loop, token)
        self.worker = worker
        self.channels = {}  # by call

    def pool(self):
        return super().pool(addresses={BALANCER: BALANCER} if self.worker.is_balanced else None)

    def dial(self, address):
        return _Channel(self, address)

    def count_channels(self):
        """The connections that carry a call."""
        return len({self.channels[each] for each in self.connections()})


class _Channel(network._Channel):
    _backend = None  # the node that the load balancer has chosen

    def _node(self):
        sim = self._endpoint.sim
        if not self._endpoint.worker.is_balanced:
            return super()._node()
        if self._address != BALANCER:
            return sim.cluster.at("behind a firewall")
        if self._backend is None or (self._backend.dead and not self._backend.silent):
            # The whole fleet shares one round robin, so to each worker it looks random.
            nodes = sim.cluster.home.nodes.values()
            self._backend = sim.rng.choice([node for node in nodes if sim.passes_probe(node)])
        return self._backend

    def _connect(self):
        connection = super()._connect()
        connection.up.delay = connection.down.delay = self._endpoint.sim.scenario.delay_s
        self._endpoint.channels[connection] = self
        return connection

    def stream_stream(self, method, request_serializer=None, response_deserializer=None, **_):
        sim, worker = self._endpoint.sim, self._endpoint.worker
        if method.endswith("/Park"):
            return self._park(method, request_serializer, response_deserializer)
        if not method.endswith("/Session"):
            return super().stream_stream(method, request_serializer, response_deserializer)

        def send(frame):
            sim.check("sent", worker, frame)
            return request_serializer(without_new_fields(frame) if worker.is_old else frame)

        def receive(data):
            frame = response_deserializer(data)
            self._note_received(frame)
            return without_new_fields(frame) if worker.is_old else frame

        async def initial_metadata():
            """A real node names its shard here, from which the worker learns that there are any."""
            return ((SHARD, str(self._node().server.config.shard_id)),)

        def open_call(*args, **options):
            call = open_plain_call(*args, **options)
            if sim.scenario.shards > 1:
                call.initial_metadata = initial_metadata
            return call

        open_plain_call = super().stream_stream(method, send, receive)
        return open_call

    def _park(self, method, serialize, deserialize):
        sim, worker = self._endpoint.sim, self._endpoint.worker

        def send(frame):
            if frame.HasField("session"):
                sim.check("sent", worker, frame.session)
            return serialize(frame)

        def receive(data):
            if (frame := deserialize(data)).HasField("session"):
                self._note_received(frame.session)
            return frame

        return super().stream_stream(method, send, receive)

    def _note_received(self, frame):
        for each in frame.several.frames or [frame]:
            self._endpoint.sim.check("received", self._endpoint.worker, each)
