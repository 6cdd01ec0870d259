"""Reports to `stale_rows` what the related managers of Django read and write.

They write with queries, and so send no `pre_save`. Django creates a class of managers for each
relation, whose public methods are wrapped when a handler first uses that relation.
"""

# `_meta` and `_state` are documented; their underscore only avoids the names of fields.
# ruff: noqa: SLF001

from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial, wraps
from typing import Any

from django.db import router
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Manager, Model, QuerySet
from django.db.models.fields.related_descriptors import ReverseManyToOneDescriptor

from trypact._database.stale_collections import LinkQuery, Members
from trypact._database.stale_rows import running_checks
from trypact._drivers.django.rows import Method, checks_on, read_values, row_of

# Whether a manager's query sets serve Django or trypact, so that the handler sees no members.
_is_internal = ContextVar("trypact_is_internal", default=False)


class _ManagedMembers(Members):
    """The members of a related manager, and the query set with which the handler reads them."""

    def __init__(self, manager: Manager, rows: QuerySet | None = None) -> None:
        self._manager = manager
        self._through = getattr(manager, "through", None)
        self._rows = rows
        super().__init__((self._through or manager.model, *manager.core_filters))

    def loaded(self) -> set[Hashable] | None:
        # The cache stays None if the handler has only filtered, counted or listed values.
        members = getattr(self._rows, "_result_cache", None)
        if members is None:
            return None
        name = self._manager.target_field.target_field.attname if self._through else "pk"
        return {getattr(member, name) for member in members}

    def stored(self, connection: BaseDatabaseWrapper) -> set[Hashable]:
        return self.link_query()(connection, False)

    def link_query(self) -> LinkQuery:
        manager = self._manager
        if self._through:
            rows = QuerySet(self._through).filter(**{manager.source_field_name: manager.instance})
            name = manager.target_field.attname
        else:
            rows, name = QuerySet(manager.model).filter(**manager.core_filters), "pk"
        return partial(read_values, rows.order_by().values_list(name, flat=True))


@cache
def listen_to_related_managers() -> None:
    """Listen to reverse foreign keys, and to the subclasses for many-to-many and generic ones."""
    ReverseManyToOneDescriptor.__get__ = _returning_manager(ReverseManyToOneDescriptor.__get__)


def _returning_manager(method: Method) -> Method:
    @wraps(method)
    def get_manager(*arguments: object, **options: object) -> object:
        manager = method(*arguments, **options)
        if running_checks() and isinstance(manager, Manager):
            _wrap_methods(type(manager))
        return manager

    return get_manager


def _wrap_methods(managers: type[Manager]) -> None:
    wrappers: dict[str, Callable[[Method], Method]] = {
        "__call__": _returning_manager,
        "get_queryset": _reading,
        "get_prefetch_querysets": _prefetching,
        **dict.fromkeys(("add", "remove", "clear", "set"), _writing),
        **dict.fromkeys(("create", "get_or_create", "update_or_create"), _creating),
    }
    if "reports_writes" in vars(managers):
        return
    for name, wrap in wrappers.items():
        if method := vars(managers).get(name):
            setattr(managers, name, wrap(method))
    managers.reports_writes = True


@contextmanager
def _internal() -> Iterator[None]:
    token = _is_internal.set(True)
    try:
        yield
    finally:
        _is_internal.reset(token)


# ---------------------------------------------------------------- reads


def _note_read(manager: Manager, rows: QuerySet | None) -> None:
    owner = manager.instance
    if (checks := checks_on(owner._state.db)) and not _is_internal.get():
        members = _ManagedMembers(manager, rows)
        checks.note_collection(owner._state, row_of(owner), members, is_joined=False)


def _reading(method: Method) -> Method:
    @wraps(method)
    def get_queryset(self: Manager) -> QuerySet:
        rows = method(self)
        _note_read(self, rows)
        return rows

    return get_queryset


def _prefetching(method: Method) -> Method:
    @wraps(method)
    def get_prefetch_querysets(
        self: Manager, instances: Sequence[Model], *others: object, **options: object
    ) -> object:
        for owner in instances if running_checks() else ():
            _note_read(type(self)(owner), None)
        return method(self, instances, *others, **options)

    return get_prefetch_querysets


# ---------------------------------------------------------------- writes


def _writing(method: Method) -> Method:
    name = method.__name__

    @wraps(method)
    def write(self: Manager, *objs: Any, **options: Any) -> object:
        if not running_checks():
            return method(self, *objs, **options)
        if name == "set":
            # The argument is evaluated first, because it may be a lazy read of this collection.
            objs = (tuple(objs[0] if objs else options.pop("objs")), *objs[1:])
        is_removal = name in {"remove", "clear"} or bool(options.get("clear"))
        _before_write(self, name, objs, is_removal=is_removal)
        with _internal():
            return method(self, *objs, **options)

    return write


def _before_write(manager: Manager, name: str, objs: Sequence[Any], *, is_removal: bool) -> None:
    owner, through = manager.instance, getattr(manager, "through", None)
    checks = checks_on(router.db_for_write(through or manager.model, instance=owner))
    if checks is None:
        return
    state, row, members = owner._state, row_of(owner), _ManagedMembers(manager)
    if name == "set":
        # Django reads the members, to find those that it must remove.
        checks.note_collection(state, row, members, is_joined=False)
    # Even `add` locks the owner, because a concurrent `set` would remove the new member.
    checks.before_collection_write(state, row, members, overwrites_unseen=is_removal)
    if not through:
        # The members are checked too, because this write changes the foreign key in their rows.
        written = [each for each in objs if isinstance(each, manager.model)]
        checks.before_write((each._state, row_of(each)) for each in written)


def _creating(method: Method) -> Method:
    @wraps(method)
    def create(self: Manager, /, *arguments: object, **options: object) -> object:
        with _internal():
            return method(self, *arguments, **options)

    return create
