"""The commands of access control, which go to the home shard. Each action takes a `Shard`."""

from tests.fuzz.shard import NAMESPACES
from tests.release.mixed_history import MINUTE_MS, QUEUES
from tocsin_node.core import access as a
from tocsin_node.core import command as c
from tocsin_node.core import schemas
from tocsin_node.core.model import DAY_MS


def _hash(s):
    return f"{s.rng.getrandbits(256):064x}"


def apply_access(s):
    s = s.cluster.home
    roles = ("admin", "editor:default", "viewer:admin", "worker:batch")
    names = s.some(("a", "b", "c", "other:a"), 2)
    principals = tuple(a.Principal(name, s.some(roles, 1)) for name in names)
    tokens = [a.Token(_hash(s), name, s.pick(0, s.now_ms + MINUTE_MS)) for name in names]
    known = map(s.state.access.tokens.get, s.some(s.state.access.tokens, 1))
    tokens += [a.Token(each.sha256, each.principal) for each in known]
    policies = tuple(
        a.NamespacePolicy(
            name,
            s.maybe(0.1, ("admin",), tuple(sorted(QUEUES))),
            s.maybe(0.2, ("shared",), ()),
            max_pending_runs=s.pick(0, 0, 5),
            max_payload_bytes=s.pick(0, 0, 60),
        )
        for name in s.some(NAMESPACES, 2)
    )
    bindings = tuple(
        a.Binding(name, "issuer", ((a.GROUP, s.pick("g", a.PLACEHOLDER)),), s.pick((), roles[:1]))
        for name in s.some("xyz", 2)
    )
    options = {name: s.chance(0.3) for name in ("merge", "prune", "reinstate", "prune_bindings")}
    records = principals, policies, tuple(tokens)
    s.apply(c.EnableAuth(), c.ApplyAccess(s.key(), *records, bindings=bindings, **options))


def hand_over(s):
    """Offboards a namespace and grants its queues again. Sometimes releases its earlier runs."""
    s = s.cluster.home
    if s.state.schema < schemas.EARLIER_RUNS:
        return
    for name in s.some(NAMESPACES, 1):
        granted = (a.NamespacePolicy(name, tuple(sorted(QUEUES))),)
        for policies in granted, (a.NamespacePolicy(name),), granted:
            s.apply(c.EnableAuth(), c.ApplyAccess(s.key(), (), policies))
        if s.chance(0.3):
            s.apply(c.ApplyAccess(s.key(), (), granted, merge=True, release_runs=True))


def toggle_grant(s):
    """Withdraws a namespace's queues, or returns them. Its team may have gained a token."""
    name, s = s.namespace, s.cluster.home
    access, team = s.state.access, f"team-{name}"
    is_granted = access.enabled and access.policy(name).queues
    policy = a.NamespacePolicy(name, () if is_granted else tuple(sorted(QUEUES)))
    tokens = (a.Token(_hash(s), team),) if team not in access.principals or s.chance(0.2) else ()
    records = (a.Principal(team, (f"editor:{name}",)),), (policy,), tokens
    options = {each: not is_granted and s.chance(0.2) for each in ("reinstate", "release_runs")}
    options["offboard"] = bool(is_granted) and s.chance(0.1)
    s.apply(c.EnableAuth(), c.ApplyAccess(s.key(), *records, **options))


def add_team_tokens(s):
    s = s.cluster.home
    for name in s.some(("other:a", "other:b", "other:c"), 2):
        token = a.Token(_hash(s), name, s.now_ms + s.pick(1, 1, DAY_MS + MINUTE_MS))
        principal = a.Principal(name, s.pick(("viewer:other",), ("editor:other",), ()))
        s.apply(c.ApplyAccess(s.key(), (principal,), (), (token,), True, by_owner="other"))


def reuse_name(s):
    """Creates several tokens with one name. One that asks for other roles is refused."""
    s = s.cluster.home
    for role in "viewer:default", "viewer:default", s.pick("viewer:default", "editor:default"):
        principal, token = a.Principal("reused", (role,)), a.Token(_hash(s), "reused")
        s.apply(c.EnableAuth(), c.ApplyAccess(s.key(), (principal,), (), (token,), merge=True))


def log_in(s):
    s = s.cluster.home
    access = s.state.access
    for token in map(access.tokens.get, s.some(access.tokens, 1)):
        for _ in range(0 if token.parent else s.pick(1, 3)):
            s.apply(c.OpenSession(s.key(), a.Token(_hash(s), token.principal, parent=token.id)))
    for binding in map(access.sign_ins.bindings.get, s.some(access.sign_ins.bindings, 1)):
        bound = (a.BoundRoles(binding.name, binding.revision, binding.roles),)
        for name in s.rng.choices("ab", k=3):
            session = a.SignInSession(_hash(s), f"oidc:{name}", name, "issuer", bound)
            s.apply(c.SignIn(session, s.pick(MINUTE_MS, DAY_MS)))


def log_out(s):
    s = s.cluster.home
    access, key = s.state.access, s.key()
    sessions = [id_ for id_, token in access.tokens.items() if token.parent]
    commands = (
        *(c.RevokeToken(key, id_) for id_ in s.some(access.tokens, 1)),
        *(c.CloseSession(key, id_) for id_ in s.some([*sessions, *access.sign_ins.sessions], 2)),
        c.EndSessions(key, s.pick("", "oidc:a"), "issuer"),
        c.RecordAction(key, "n1"),
    )
    s.apply(s.pick(*commands))


def record_activity(s):
    s = s.cluster.home
    ids, times = (*s.some(s.state.access.tokens, 3), "gone"), (0, s.now_ms, s.now_ms + DAY_MS)
    s.apply(c.RecordActivity(tuple((id_, s.pick(*times)) for id_ in ids), s.pick(*times)))


ACTIONS = {
    apply_access: 0.5,
    add_team_tokens: 0.5,
    reuse_name: 0.2,
    log_in: 0.6,
    log_out: 0.5,
    record_activity: 0.3,
    hand_over: 0.3,
    toggle_grant: 0.5,
}
