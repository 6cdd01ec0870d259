"""Selects the instance of a participant that gets a call."""

from collections import Counter
from collections.abc import Container, Sequence

from trypact_coordinator.core.transaction import BranchSpec, Kind
from trypact_coordinator.ports import Endpoint, Instance
from trypact_coordinator.runtime.participants.call_keys import keys_in_use
from trypact_coordinator.runtime.participants.instances import Instances
from trypact_coordinator.runtime.participants.subscriptions import declared_by

_NEVER = 1 << 63


class Router:
    """The `Route` of one participant, and whether its instances can serve a new branch."""

    def __init__(self, instances: Instances) -> None:
        self._instances = instances
        # The topics to which the participant is subscribed.
        self._topics: Container[str] = ()
        # A cache of `live` by action, kind and topic, valid until `_live_until`.
        self._live: dict[tuple[str, Kind, str] | None, list[Endpoint]] = {}
        self._live_until = 0
        # Each action has its own turns, because it may have other instances than the next action.
        self._turns: Counter[str] = Counter()

    def on_changed(self, topics: Container[str]) -> None:
        """Drop the cached endpoints after a change of the instances, and take their topics."""
        self._topics = topics
        self._live_until = 0

    def has_address(self, address: str) -> bool:
        """Return whether an instance that is not revoked has an address."""
        return any(instance.endpoint == address for instance in self._instances.valid())

    def live(self, now: int, branch: BranchSpec | None = None) -> list[Endpoint]:
        """Return the endpoints of the live instances, or of those that serve a branch."""
        # A request can name any topic. An unsubscribed one empties the cache, which limits it.
        is_unknown_topic = branch and branch.topic and branch.topic not in self._topics
        if now >= self._live_until or is_unknown_topic:
            self._live = {}
        key = (branch.action, branch.kind, branch.topic) if branch else None
        if key not in self._live:
            live = self._instances.live(now)
            self._live[key] = self.endpoints(live, now, branch)
            self._live_until = min((self._changes_at(i, now) for i in live), default=0)
        return self._live[key]

    def admits(self, now: int, branch: BranchSpec) -> bool:
        """Return whether a new tcc or saga branch may start.

        A deregistered instance counts until it lapses, like an instance that has crashed, because
        a reload or a restart may stop the last instance before its successor has registered.
        """
        if not self._instances.uncallable and self.live(now, branch):
            return True
        serving = self._serving(now, branch)
        if any(each.instance in self._instances.uncallable for each in serving):
            # Otherwise each restart of a misconfigured service would admit further transactions.
            return not all(each.is_unverified for each in serving)
        return bool(serving)

    def has_responded(self, now: int, branch: BranchSpec) -> bool:
        """Return whether one of the instances that would get the calls of a branch is verified."""
        serving = self._serving(now, branch)
        called = [each for each in serving if not each.draining] or serving
        return not all(each.is_unverified for each in called)

    def _serving(self, now: int, branch: BranchSpec) -> list[Instance]:
        return [
            each
            for each in self._instances.callable_at(now)
            if (each.draining or self._instances.is_live(each, now)) and self._serves(each, branch)
        ]

    def _serves(self, instance: Instance, branch: BranchSpec) -> bool:
        """Return whether an instance has the action and the kind of a branch, for its topic.

        The action of another release may take a message for one of its own topics. So only an
        action without topics gets the remaining messages of a subscription that has ended.
        """
        verb = branch.action.partition(".")[2]
        if branch.kind not in dict(instance.actions).get(verb, ()):
            return False
        if not branch.topic:
            return True
        declared = declared_by(instance)
        if branch.topic in declared:
            return declared[branch.topic] == verb
        return branch.topic not in self._topics and verb not in declared.values()

    def _changes_at(self, instance: Instance, now: int) -> int:
        """Return when a live instance lapses, or loses its earlier signing secrets."""
        if not instance.is_fixed_url:
            return self._instances.lapses_at(instance)
        return instance.previous_key_until if now < instance.previous_key_until else _NEVER

    def next_endpoint(
        self, now: int, branch: BranchSpec | None = None, after: str = ""
    ) -> Endpoint | None:
        """Return the next endpoint that serves a branch, round-robin; without a branch, any.

        If `after` is the address of such an endpoint, return its successor, and take no turn.

        A deregistered or unreachable instance is used only if there is no other. A lapsed instance
        is never used, because another process may have its address by now.
        """
        endpoints = self.live(now, branch) or self.endpoints(
            self._instances.callable_at(now), now, branch
        )
        if unreachable := self._instances.unreachable:
            reachable = [e for e in endpoints if (e.address, e.registrations) not in unreachable]
            endpoints = reachable or endpoints
        if not endpoints:
            return None
        if after:
            # The workers of one web server share an address, which must have only one successor.
            by_address = {each.address: each for each in endpoints}
            endpoints = list(by_address.values())
            if after in by_address:
                return endpoints[(endpoints.index(by_address[after]) + 1) % len(endpoints)]
        action = branch.action if branch else ""
        self._turns[action] += 1
        return endpoints[self._turns[action] % len(endpoints)]

    def same_endpoint(
        self, now: int, branch: BranchSpec, tried: Endpoint, is_leaving: bool
    ) -> Endpoint | None:
        """Return the endpoint of the instance that got a Try; None if it is gone or unreachable.

        Args:
            now: the journal's time.
            branch: the branch of the Try.
            tried: the endpoint at that time. Its call keys may have been replaced since.
            is_leaving: whether the instance still serves, although it has deregistered.
        """
        unreachable = self._instances.unreachable
        if unreachable and (tried.address, tried.registrations) in unreachable:
            return None
        for endpoint in self.live(now, branch):
            if endpoint.address == tried.address:
                return endpoint
        # The earlier endpoint keeps its open connection, and its history of failures.
        serves = is_leaving and any(i.endpoint == tried.address for i in self._serving(now, branch))
        return tried if serves else None

    def on_unreachable(self, endpoint: Endpoint) -> None:
        """Avoid an endpoint until the next heartbeat of its instance."""
        self._instances.on_unreachable(endpoint)

    def endpoints(
        self, instances: Sequence[Instance], now: int, branch: BranchSpec | None = None
    ) -> list[Endpoint]:
        """Return the endpoints of instances, or of those among them that serve a branch."""
        # Instances behind a load balancer share an address, and any of them may receive a call.
        keys: dict[str, set[str]] = {}
        certificates: dict[str, set[str]] = {}
        for each in instances:
            keys.setdefault(each.endpoint, set()).update(keys_in_use(each, now))
        # A load balancer notices only later that an instance has deregistered.
        draining = (i for i in self._instances.callable_at(now) if i.draining)
        for each in (*instances, *draining):
            certificates.setdefault(each.endpoint, set()).add(each.certificate)
        pinned = {address: "\n".join(sorted(pems)) for address, pems in certificates.items()}
        return [
            Endpoint(
                i.endpoint,
                tuple(sorted(keys[i.endpoint])),
                self._instances.registrations_of(i),
                i.headers,
                is_deregistered=i.draining,
                pinned=pinned[i.endpoint] if i.certificate else "",
                server_name=i.server_name,
            )
            for i in instances
            if branch is None or self._serves(i, branch)
        ]
