"""The actions and topics that a participant serves, derived from its instances.

A participant serves the union of what its live instances serve, because releases run side by side
during a deploy. `Instances.current` extends this rule to outages. The subscriptions of the latest
registration count even if its instance has stopped, because a missed message is lost for good.
"""

from collections.abc import Mapping, Sequence

import msgspec
from msgspec.structs import replace

from trypact_coordinator.core.transaction import Kind
from trypact_coordinator.ports import Instance, RateLimit
from trypact_coordinator.runtime.participants.instances import Instances
from trypact_coordinator.runtime.participants.subscriptions import declared_by, inherited_by


class Catalog(msgspec.Struct, frozen=True):
    """The actions and topics of a participant at one instant."""

    # The names of the instances whose actions, topics and timeouts count.
    current: tuple[str, ...] = ()
    # Verb -> the kinds of branches that it serves.
    kinds_of: Mapping[str, tuple[Kind, ...]] = {}
    # Topic -> the verb of the action that receives its messages.
    topics: Mapping[str, str] = {}
    # The topics that no current instance has declared.
    unserved_topics: tuple[str, ...] = ()
    # Verb -> the timeout of its calls, if it has one of its own.
    call_timeouts_ms: Mapping[str, int] = {}
    # Verb -> its rate limit, if it has one.
    rate_limits: Mapping[str, RateLimit] = {}
    # Whether an instance has a URL, so that payloads must be JSON.
    has_url: bool = False
    # Whether all current instances are verified, so that admission can skip `Router.has_responded`.
    all_responded: bool = True


def catalog_of(instances: Instances, default_timeout_ms: int, now: int) -> Catalog:
    """Return what instances serve. An action without a timeout of its own has the default."""
    names = instances.current(now)
    current = [instances[name] for name in names]
    topics = _subscriptions(instances, current)
    declared = {topic for each in current for topic in declared_by(each)}
    return Catalog(
        current=names,
        kinds_of=_kinds(current, topics),
        topics=topics,
        unserved_topics=tuple(topic for topic in topics if topic not in declared),
        call_timeouts_ms=_longest_timeouts(current, default_timeout_ms),
        rate_limits=_strictest_rate_limits(current),
        has_url=any(each.is_http for each in instances.values()),
        all_responded=not any(each.is_unverified for each in current),
    )


def _subscriptions(instances: Instances, current: Sequence[Instance]) -> dict[str, str]:
    """Return the verb of each subscribed topic.

    A participant receives a message once, even if a release has renamed its handler. A declared
    verb precedes an inherited one, which may never be served again.
    """
    latest = instances.latest()
    rows = [latest, *current] if latest else current
    topics: dict[str, str] = {}
    for read in (inherited_by, declared_by):
        for row in rows:
            topics |= instances.topics_of(row, read)
    return topics


def _kinds(current: Sequence[Instance], topics: Mapping[str, str]) -> dict[str, tuple[Kind, ...]]:
    actions = [action for each in current for action in each.actions]
    actions += [(verb, (Kind.MESSAGE,)) for verb in topics.values()]
    kinds_of: dict[str, tuple[Kind, ...]] = {}
    for verb, kinds in actions:
        kinds_of[verb] = tuple(dict.fromkeys(kinds_of.get(verb, ()) + kinds))
    return kinds_of


def _longest_timeouts(current: Sequence[Instance], default_ms: int) -> dict[str, int]:
    """Return the longest timeout of each verb, because a call has it before it has an instance."""
    timeouts: dict[str, set[int]] = {}
    for each in current:
        own_timeouts = dict(each.call_timeouts_ms)
        for verb, _ in each.actions:
            timeouts.setdefault(verb, set()).add(own_timeouts.get(verb, 0))
    return {
        verb: max(timeout_ms or default_ms for timeout_ms in all_ms)
        for verb, all_ms in timeouts.items()
        if any(all_ms)
    }


def _strictest_rate_limits(current: Sequence[Instance]) -> dict[str, RateLimit]:
    """Return the limit of each verb, with the lowest rate that is declared for its name."""
    declared = [pair for each in current for pair in each.rate_limits]
    rates: dict[str, float] = {}
    for _, limit in declared:
        rates[limit.name] = min(limit.per_second, rates.get(limit.name, limit.per_second))
    # During a deploy, all coordinators must choose the same declaration of a verb.
    declared.sort(key=lambda pair: (pair[1].requests, pair[1].name))
    return {verb: replace(each, per_second=rates[each.name]) for verb, each in declared}
