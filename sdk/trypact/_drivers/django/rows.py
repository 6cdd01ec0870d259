"""Reports to `stale_rows` what the ORM of Django loads and writes.

Django has no signal for a load or a bulk write, and a receiver of `pre_delete` would turn off
the fast deletes of the whole application. So these public methods are wrapped. Outside of a
handler, each wrapper only calls its method.
"""

# `_meta` and `_state` are documented; their underscore only avoids the names of fields.
# ruff: noqa: SLF001

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any

from django.apps import apps
from django.core.exceptions import ValidationError
from django.db import connections, router
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Model, QuerySet
from django.db.models.query_utils import DeferredAttribute
from django.db.models.signals import class_prepared, post_save, pre_save

from trypact._database.row_reader import Lock, Row, RowSource
from trypact._database.stale_rows import RowChecks, running_checks

Method = Callable[..., Any]

# The instance whose `refresh_from_db` is running. Django loads another one, and copies its values.
_refreshed: ContextVar[Model | None] = ContextVar("trypact_refreshed", default=None)
# Whether `update_or_create` is running, which locks and loads its row without the handler's notice.
_is_upserting = ContextVar("trypact_is_upserting", default=False)


class _ModelTables(RowSource):
    """The tables of a concrete model and of its parents."""

    def __init__(self, model: type[Model]) -> None:
        models = [model, *model._meta.get_parent_list()]
        super().__init__(tuple(dict.fromkeys(each._meta.db_table for each in models)))
        self._model = model

    def read(
        self,
        connection: BaseDatabaseWrapper,
        keys: Sequence[Hashable],
        names: tuple[str, ...],
        lock: Lock,
    ) -> Mapping[Hashable, Sequence[object]]:
        rows = QuerySet(self._model, using=connection.alias).filter(pk__in=keys).order_by()
        if lock is not Lock.NONE:
            rows = rows.select_for_update(
                no_key=connection.features.has_select_for_no_key_update,
                skip_locked=lock is Lock.SKIP_LOCKED,
            )
        return {key: values for key, *values in rows.values_list("pk", *names)}

    def to_column(self, dialect: object, name: str, value: object) -> object:
        return self._model._meta.get_field(name).get_prep_value(value)


_tables_of = cache(_ModelTables)


@cache
def listen_to_models() -> None:
    """Listen to the instances of all models."""
    Model.refresh_from_db = _refreshing(Model.refresh_from_db)
    DeferredAttribute.fetch_many = _fetching_peers(DeferredAttribute.fetch_many)
    Model.delete = _deleting(Model.delete)
    QuerySet.bulk_update = _updating_in_bulk(QuerySet.bulk_update)
    QuerySet.bulk_create = _creating_in_bulk(QuerySet.bulk_create)
    QuerySet.update_or_create = _upserting(QuerySet.update_or_create)
    QuerySet.iterator = _iterating(QuerySet.iterator)
    pre_save.connect(_before_save)
    post_save.connect(_after_save)
    class_prepared.connect(_wrap_from_db)
    _wrap_from_db(Model)
    for models in list(apps.all_models.values()):
        for model in list(models.values()):
            _wrap_from_db(model)


def checks_on(alias: str | None) -> RowChecks | None:
    """Return the checks of the handler that runs on a database."""
    is_known = running_checks() is not None and alias in connections
    return running_checks(connections[alias]) if is_known else None


def row_of(instance: Model) -> Row:
    """Return the identity of an instance's row."""
    key = instance.pk
    if instance._state.adding and isinstance(key, str):
        # The application may pass a number or a UUID as a text. Django reports an invalid one.
        with suppress(ValidationError):
            key = instance._meta.pk.to_python(key)
    return Row(_tables_of(instance._meta.concrete_model), key)


def read_values(rows: QuerySet, connection: BaseDatabaseWrapper, is_locking: bool) -> set[Hashable]:
    """Run a query for values on a connection."""
    rows = rows.using(connection.alias)
    return set(rows.select_for_update() if is_locking else rows)


# ---------------------------------------------------------------- loads


def _wrap_from_db(sender: type[Model], **_: object) -> None:
    """Wrap a model's own `from_db` too, because Django's example of one does not call `super`."""
    from_db = getattr(sender.from_db, "__func__", None)
    if from_db is None or getattr(from_db, "reports_loads", False):
        return

    @wraps(from_db)
    def load(
        model: type[Model], db: str, field_names: Any, values: Any, *others: Any, **options: Any
    ) -> Model:
        instance = from_db(model, db, field_names, values, *others, **options)
        if checks := checks_on(db):
            row, refreshed = row_of(instance), _refreshed.get()
            owner = refreshed if refreshed is not None and row_of(refreshed) == row else instance
            is_replacement = owner is instance and (
                _is_upserting.get() or not checks.is_locking(row.source)
            )
            loaded = zip(field_names, values, strict=False)
            checks.note_load(owner._state, row, loaded, is_replacement=is_replacement)
        return instance

    vars(load)["reports_loads"] = True
    sender.from_db = classmethod(load)


def _refreshing(method: Method) -> Method:
    @wraps(method)
    def refresh_from_db(self: Model, *arguments: object, **options: object) -> object:
        token = _refreshed.set(self)
        try:
            return method(self, *arguments, **options)
        finally:
            _refreshed.reset(token)

    return refresh_from_db


def _fetching_peers(method: Method) -> Method:
    """With `FETCH_PEERS`, Django reads a deferred field without `from_db`."""

    @wraps(method)
    def fetch_many(self: DeferredAttribute, instances: Sequence[Model]) -> None:
        name, checks = self.field.attname, checks_on(instances[0]._state.db)
        lacking = [each for each in instances if name not in vars(each)] if checks else []
        method(self, instances)
        for each in lacking:
            if checks and name in vars(each):
                loaded = [(name, vars(each)[name])]
                checks.note_load(each._state, row_of(each), loaded, is_locking=False)

    return fetch_many


def _upserting(method: Method) -> Method:
    @wraps(method)
    def update_or_create(self: QuerySet, /, *arguments: object, **options: object) -> object:
        token = _is_upserting.set(True)
        try:
            return method(self, *arguments, **options)
        finally:
            _is_upserting.reset(token)

    return update_or_create


def _iterating(method: Method) -> Method:
    @wraps(method)
    def iterator(self: QuerySet, *arguments: object, **options: object) -> object:
        if checks := running_checks():
            checks.has_open_result = True
        return method(self, *arguments, **options)

    return iterator


# ---------------------------------------------------------------- writes


def _before_update(
    checks: RowChecks, instances: Iterable[Model], fields: Collection[str] | None
) -> None:
    """Compare the instances that write a value from Python, and not only SQL expressions."""
    overwriting = []
    for instance in instances:
        values = vars(instance)
        written = [
            field.attname
            for field in instance._meta.concrete_fields
            if not field.primary_key
            and (fields is None or field.name in fields or field.attname in fields)
        ]
        computed = [name for name in written if hasattr(values.get(name), "resolve_expression")]
        checks.forget(instance._state, computed)
        if len(computed) < len(written) and isinstance(instance.pk, Hashable):
            overwriting.append((instance._state, row_of(instance)))
    checks.before_write(overwriting)


def _before_save(
    instance: Model, using: str, update_fields: Collection[str] | None, **_: object
) -> None:
    if checks := checks_on(using):
        _before_update(checks, [instance], update_fields)


def _after_save(instance: Model, using: str, created: bool, **_: object) -> None:
    if created and (checks := checks_on(using)) and isinstance(instance.pk, Hashable):
        checks.note_lock(row_of(instance))


def _checks_of_write(rows: QuerySet) -> RowChecks | None:
    # `select_for_update` is needed, because `db` otherwise names the database for reads.
    return checks_on(rows.select_for_update().db) if running_checks() else None


def _updating_in_bulk(method: Method) -> Method:
    @wraps(method)
    def bulk_update(
        self: QuerySet, objs: Iterable[Model], fields: Any, *arguments: object, **options: object
    ) -> object:
        if checks := _checks_of_write(self):
            objs, fields = tuple(objs), tuple(fields or ())
            _before_update(checks, objs, fields)
        return method(self, objs, fields, *arguments, **options)

    return bulk_update


def _creating_in_bulk(method: Method) -> Method:
    @wraps(method)
    def bulk_create(self: QuerySet, objs: Any, *arguments: object, **options: Any) -> object:
        if options.get("update_conflicts") and (checks := _checks_of_write(self)):
            objs, options["update_fields"] = list(objs), list(options.get("update_fields") or ())
            _before_update(checks, objs, options["update_fields"])
        return method(self, objs, *arguments, **options)

    return bulk_create


def _deleting(method: Method) -> Method:
    @wraps(method)
    def delete(self: Model, using: str | None = None, *others: object, **options: object) -> object:
        if running_checks():
            alias = using or router.db_for_write(type(self), instance=self)
            if (checks := checks_on(alias)) and isinstance(self.pk, Hashable):
                checks.before_delete(self._state, row_of(self))
        return method(self, using, *others, **options)

    return delete
