"""The gRPC transport for the services in service/.

interceptor    adapts each call: context, decoding, routing, errors
metadata       metadata keys, to and from CallContext
forwarder      sends a follower's calls to the leader
local_calls    makes calls to this process's own shard, for routing between shards
registration   adds the services to a server
health         the standard health service
"""
