"""An extension of Griffe, the parser of mkdocstrings, for the conventions of our docstrings."""

import ast
import re
import textwrap
from itertools import takewhile
from typing import Any

import griffe

# A doctest after an empty line, with all further examples of the same indentation.
EXAMPLE = re.compile(r"(?<=\n\n)( *)>>> .*(?:\n.+|\n\n\1>>> .*)*")
# Relative to the pages in docs/reference/sdk.
ERROR_HELP = "../../../coordinator/trypact_coordinator/cli/error_help.md"


class Conventions(griffe.Extension):
    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        """Show doctests as code, although they are not in a section `Examples:`."""
        if obj.docstring:
            obj.docstring.value = EXAMPLE.sub(
                lambda example: f"```pycon\n{textwrap.dedent(example[0])}\n```", obj.docstring.value
            )

    def on_attribute_instance(self, *, attr: griffe.Attribute, **_: Any) -> None:
        """Use the comment above a field or a constant as its docstring."""
        above = map(str.strip, reversed(attr.lines_collection[attr.filepath][: attr.lineno - 1]))
        comment = [line[2:] for line in takewhile(lambda line: line.startswith("# "), above)]
        if comment and not attr.docstring:
            attr.docstring = griffe.Docstring("\n".join(reversed(comment)), parent=attr)

    def on_function(self, *, func: griffe.Function, **_: Any) -> None:
        link_errors(func)

    def on_attribute(self, *, attr: griffe.Attribute, **_: Any) -> None:
        link_errors(attr)

    def on_class(self, *, cls: griffe.Class, **_: Any) -> None:
        """Link an error to the help for its code, and omit members that add nothing."""
        if cls.parent.path == "trypact.errors" and "code" in cls.members:
            code = ast.literal_eval(str(cls["code"].value))
            if code:
                cls.docstring.value += (
                    f"\n\nIts default `code` is [`{code}`]({ERROR_HELP}#{code.lower()})."
                )
        link_errors(cls)
        for name, member in list(cls.members.items()):
            # The signature or the docstring of the class shows these fields.
            is_field = "dataclass" in cls.labels or member.labels == {"instance-attribute"}
            is_bare_field = member.is_attribute and is_field and not member.docstring
            if is_bare_field or (member.is_special and name != "__init__"):
                del cls.members[name]


def link_errors(obj: griffe.Object) -> None:
    """Resolve the names under "Raises:" in `trypact.errors`, so that a link needs no import.

    Griffe caches the parsed docstring, so later changes to its text have no effect.
    """
    if not obj.docstring or "Raises:" not in obj.docstring.value:
        return
    errors = obj.modules_collection["trypact.errors"]
    for section in obj.docstring.parsed:
        if isinstance(section, griffe.DocstringSectionRaises):
            for raised in section.value:
                name = str(raised.annotation).removeprefix("trypact.").removeprefix("errors.")
                if name in errors.exports:
                    raised.annotation = griffe.ExprName(name, parent=errors)
