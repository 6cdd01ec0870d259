"""Subscriptions that outlive their release, so that its rollback loses no message.

A registration inherits each subscription of its participant that it does not declare. The messages
then wait for an instance that declares the topic. Only an operator ends a subscription.
"""

from collections.abc import Mapping

from msgspec.structs import replace
from trypact._shared.protocol.limits import INHERITED_TOPICS_MAX

from trypact_coordinator.core.errors import LimitExceeded
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Instance
from trypact_coordinator.text import abridged

log = Logger(__name__)


def declared_by(instance: Instance) -> dict[str, str]:
    """Return the verb of each topic to which an instance has subscribed itself."""
    return dict(instance.topics)


def inherited_by(instance: Instance) -> dict[str, str]:
    """Return the verb of each topic that an instance has inherited."""
    return dict(instance.inherited_topics)


def subscribed_by(instance: Instance) -> dict[str, str]:
    """Return the verb of each topic that an instance has declared or inherited."""
    return inherited_by(instance) | declared_by(instance)


def with_inherited(instance: Instance, subscribed: Mapping[str, str]) -> Instance:
    """Add those of its participant's subscriptions to a new instance that it does not declare.

    Raises LimitExceeded.
    """
    declared = declared_by(instance)
    inherited = sorted((topic, verb) for topic, verb in subscribed.items() if topic not in declared)
    if len(inherited) > INHERITED_TOPICS_MAX:
        raise LimitExceeded(
            "actions",
            f"must serve all but {INHERITED_TOPICS_MAX} of the participant's subscriptions, and "
            f"lack {len(inherited)}; end unused ones with `trypact participant unsubscribe`",
        )
    return replace(instance, inherited_topics=tuple(inherited))


def without_topic(instance: Instance, topic: str) -> Instance:
    """Return an instance without its subscription to a topic.

    A process that has declared the topic is deregistered, so that it subscribes again if it turns
    out to be running.
    """
    has_declared = topic in declared_by(instance) and not instance.is_fixed_url
    return replace(
        instance,
        topics=tuple(each for each in instance.topics if each[0] != topic),
        inherited_topics=tuple(each for each in instance.inherited_topics if each[0] != topic),
        draining=instance.draining or has_declared,
    )


def warn_of_inherited(instance: Instance) -> str:
    """Return and log a warning if an instance has inherited subscriptions."""
    name, inherited = instance.participant, inherited_by(instance)
    if not inherited:
        return ""
    lacking = abridged(f"{topic} ({name}.{verb})" for topic, verb in inherited.items())
    warning = (
        f"{name!r} stays subscribed to topics that {instance.instance} does not handle: {lacking}. "
        "Their messages wait for an instance with the topic. If it was removed for good, run "
        f"`trypact participant unsubscribe {name} {next(iter(inherited))}`"
    )
    log.warning("subscription inherited", participant=name, why=warning)
    return warning
