"""The comparison of a transaction's branches with those of one run."""

from collections.abc import Container, Iterable, Iterator


def unlisted(
    ids: Iterable[str], branch_ids: Container[str], call_ids: Container[str] = ()
) -> Iterator[str]:
    """Yield the ids that are not in `branch_ids`, and do not begin with a call id and a slash."""
    for id_ in ids:
        if id_ not in branch_ids and not any(
            id_[:end] in call_ids for end, character in enumerate(id_) if character == "/"
        ):
            yield id_
