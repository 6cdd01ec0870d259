"""The registered instances of one participant, and which of them are in service."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping

from trypact_coordinator.core.scopes import PARTICIPANT, Rights, rights_of
from trypact_coordinator.ports import Credential, Endpoint, Instance
from trypact_coordinator.runtime.access.tokens import Tokens
from trypact_coordinator.runtime.participants.call_keys import new_call_key
from trypact_coordinator.runtime.participants.subscriptions import subscribed_by


class Instances(Mapping[str, Instance]):
    """The instances of one participant by their names, in the order of their registration.

    Args:
        heartbeat_timeout_us: the time without a heartbeat after which an instance has lapsed.
        tokens: decide which instances are revoked.

    Attributes:
        revoked: the names of the instances whose credential has lost its right.
        uncallable: the names of the instances that send heartbeats, but have never responded to a
            coordinator; see `FirstResponses`.
        unreachable: the address and the `Endpoint.registrations` of each endpoint that has refused
            a connection since the last heartbeat of its instance.
        is_url_down: whether the fixed URL is down, so that it is not live; see `UrlProbe`.
    """

    def __init__(self, heartbeat_timeout_us: int, tokens: Tokens) -> None:
        self._heartbeat_timeout_us = heartbeat_timeout_us
        self._tokens = tokens
        self._rows: dict[str, Instance] = {}
        self._registrations: Counter[str] = Counter()
        self.revoked: frozenset[str] = frozenset()
        self.uncallable: frozenset[str] = frozenset()
        self.unreachable: frozenset[tuple[str, int]] = frozenset()
        self.is_url_down = False

    def __getitem__(self, name: str) -> Instance:
        """Return the instance with a name."""
        return self._rows[name]

    def __iter__(self) -> Iterator[str]:
        """Iterate over the names."""
        return iter(self._rows)

    def __len__(self) -> int:
        """Return the number of instances."""
        return len(self._rows)

    # ------------------------------------------------------------ changes

    def put(self, instance: Instance, *, registers: bool) -> None:
        """Add or replace an instance. With `registers`, it becomes the latest registration."""
        name = instance.instance
        if registers:
            self._rows.pop(name, None)
            self._registrations[name] += 1
            self.is_url_down &= not instance.is_fixed_url
        if registers or not instance.is_unverified:
            self.uncallable -= {name}
        self._rows[name] = instance
        self.unreachable -= {self._endpoint_key(instance)}

    def remove(self, name: str) -> None:
        """Remove an instance, if it exists. Call `apply_tokens` afterwards."""
        self._rows.pop(name, None)
        self._registrations.pop(name, None)
        self.uncallable -= {name}

    def apply_tokens(self) -> None:
        """Compare the credentials of all instances with the current tokens."""
        self.revoked = frozenset(
            name
            for name, each in self._rows.items()
            if not _may_register(self._tokens.rights_of(each), each)
        )

    def set_uncallable(self, name: str, is_uncallable: bool) -> None:
        """Set whether admission ignores an instance."""
        self.uncallable = self.uncallable | {name} if is_uncallable else self.uncallable - {name}

    def set_url_down(self, is_down: bool) -> None:
        """Set whether the fixed URL is down."""
        self.is_url_down = is_down

    def on_unreachable(self, endpoint: Endpoint) -> None:
        """Note that an endpoint has refused a connection, and forget the replaced endpoints."""
        known = set(map(self._endpoint_key, self._rows.values()))
        self.unreachable = (self.unreachable | {(endpoint.address, endpoint.registrations)}) & known

    # ------------------------------------------------------------ one instance

    def is_live(self, instance: Instance, now: int) -> bool:
        """Return whether an instance is in service, so that it is preferred for calls."""
        is_down = self.is_url_down and instance.is_fixed_url
        return not (instance.draining or is_down) and self.may_be_called(instance, now)

    def may_be_called(self, instance: Instance, now: int) -> bool:
        """Return whether an instance has neither lapsed nor been revoked."""
        return not self.has_lapsed(instance, now) and instance.instance not in self.revoked

    def has_lapsed(self, instance: Instance, now: int) -> bool:
        """Return whether the heartbeat of an instance is overdue."""
        return now >= instance.renewed_at + self._heartbeat_timeout_us and not instance.is_fixed_url

    def lapses_at(self, instance: Instance) -> int:
        """Return when a process lapses unless it sends another heartbeat."""
        return instance.renewed_at + self._heartbeat_timeout_us

    def is_awaited(self, instance: Instance) -> bool:
        """Return whether a revoked instance has a later token with which it can register again."""
        later = self._tokens.successors(instance)
        return any(_may_register(rights_of(each.name, each.scopes), instance) for each in later)

    def topics_of(
        self, instance: Instance, read: Callable[[Instance], dict[str, str]] = subscribed_by
    ) -> dict[str, str]:
        """Return an instance's subscriptions, except those whose scope an operator has removed."""
        rights = self._tokens.granted_to(instance)
        return {
            topic: verb for topic, verb in read(instance).items() if rights.may_subscribe(topic)
        }

    def registrations_of(self, instance: Instance) -> int:
        """Return how often an instance has registered since the coordinator has started."""
        return self._registrations[instance.instance]

    def _endpoint_key(self, instance: Instance) -> tuple[str, int]:
        return instance.endpoint, self._registrations[instance.instance]

    # ------------------------------------------------------------ all instances

    def valid(self) -> list[Instance]:
        """Return the instances that are not revoked."""
        return [each for each in self._rows.values() if each.instance not in self.revoked]

    def recent_valid(self) -> list[Instance]:
        """Return the valid instances, unless they had all stopped before the revoked ones did."""
        valid = self.valid()
        last_seen_at = max((self._rows[name].renewed_at for name in self.revoked), default=0)
        return valid if any(not self.has_lapsed(each, last_seen_at) for each in valid) else []

    def live(self, now: int) -> list[Instance]:
        """Return the instances that are in service."""
        return [each for each in self._rows.values() if self.is_live(each, now)]

    def callable_at(self, now: int) -> list[Instance]:
        """Return the instances that may be called, even if they are deregistered or down."""
        return [each for each in self._rows.values() if self.may_be_called(each, now)]

    def expected(self, now: int) -> list[Instance]:
        """Return the instances that should respond: the live ones, and a fixed URL in any case."""
        return [each for each in self.valid() if each.is_fixed_url or self.is_live(each, now)]

    def latest(self) -> Instance | None:
        """Return the latest registration. A revoked one, maybe a thief's, is the last resort."""
        rows = self.recent_valid() or list(self._rows.values())
        return max(reversed(rows), key=lambda each: each.registered_at, default=None)

    def current(self, now: int) -> tuple[str, ...]:
        """Return the names of the instances that define the participant, the preferred one last.

        An instance counts until another instance has evidently outlived it. Instances that fail
        together lapse or deregister in any order, and if only the last of them counted, the
        subscriptions of the others would miss all messages of the outage.
        """
        valid = self.recent_valid()
        working = {
            each.instance
            for each in valid
            if self.is_live(each, now) and self._endpoint_key(each) not in self.unreachable
        }
        valid.sort(key=lambda each: (each.instance in working, each.registered_at))
        # If all instances are revoked, the latest may be a thief's, so the earliest is preferred.
        instances = valid or list(reversed(self._rows.values()))
        last_seen_at = min(max((each.renewed_at for each in instances), default=now), now)
        if any(each.is_fixed_url for each in valid):
            last_seen_at = now
        return tuple(
            each.instance
            for each in instances
            if not self.has_lapsed(each, last_seen_at) and not (each.draining and working)
        )

    def is_available(self, now: int) -> bool:
        """Return whether an instance is live, and has responded to a coordinator."""
        return any(self.is_live(i, now) and not i.is_unverified for i in self._rows.values())

    @property
    def are_deregistered(self) -> bool:
        """Whether every instance is deregistered."""
        return all(instance.draining for instance in self._rows.values())

    def current_key(self, credential: Credential) -> str:
        """Return the call key of the instances with a credential; a new key if there are none."""
        same = [
            each
            for each in self.valid()
            if each.credential == credential and each.call_keys and not each.is_fixed_url
        ]
        if not same:
            return new_call_key()
        return max(same, key=lambda each: each.previous_key_until).call_keys[-1]


def _may_register(rights: Rights, instance: Instance) -> bool:
    return rights.has(f"{PARTICIPANT}:{instance.participant}")
