"""Finds what a statement stores in each column, and the conditions under which it does so.

This is no complete parser of SQL. It knows operators, calls, CASE and subqueries in all supported
databases, and keeps anything else as a sequence of its parts. The database checks the syntax.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple, TypeAlias

from trypact._database.adapters.sql_text import without_strings

_TOKEN = re.compile(
    r"""(?x) :: | :\w+ | \d+(?:\.\d*)? (?!\w) | \.\d+ | <=> | <> | != | <= | >= | \|\| | &&
    | ->>? | \#>>? | (?: [\w$]+ | "[^"]*" | `[^`]*` )
      (?: \. (?: [\w$]+ | "[^"]*" | `[^`]*` ) )* | \S"""
)
_NAME_PART = re.compile(r'"([^"]*)"|`([^`]*)`|([^.]+)')
_NAME = re.compile(r'[^\W\d]|["`]')
# The form in which SQLAlchemy prints a parameter that is a list.
_LIST_PARAMETER = re.compile(r"__\[POSTCOMPILE_(\w+)\]")
_OPENERS = {"(": ")", "[": "]", "CASE": "END"}
_CLAUSES = frozenset(
    {"INSERT", "UPDATE", "DELETE", "SELECT", "SET", "VALUES", "FROM", "JOIN", "USING", "ON"}
    | {"WHERE", "GROUP", "HAVING", "ORDER", "LIMIT", "UNION", "RETURNING", "STRAIGHT_JOIN"}
)
_WITH_TABLES = ("INSERT", "UPDATE", "FROM", "JOIN", "STRAIGHT_JOIN", "USING")
_MODIFIERS = frozenset(
    {"INTO", "ONLY", "AS", "OR", "ABORT", "FAIL", "IGNORE", "REPLACE", "ROLLBACK", "LATERAL"}
    | {"LOW_PRIORITY", "HIGH_PRIORITY"}
)
EQUALITIES = frozenset({"=", "<>", "!=", "<=>", "IN", "LIKE", "IS"})
# From the weakest binding to the strongest.
_OPERATORS = (
    frozenset({"OR"}),
    frozenset({"AND"}),
    EQUALITIES | {"<", ">", "<=", ">=", "BETWEEN", "ILIKE"},
    frozenset({"+", "-", "||", "|", "&"}),
    frozenset({"*", "/", "%", "DIV"}),
)
CONDITIONS = _OPERATORS[0] | _OPERATORS[1] | _OPERATORS[2]
ARITHMETIC = _OPERATORS[3] | _OPERATORS[4]


class TableName(NamedTuple):
    """The name of a table without quotes, and the name by which its statement refers to it."""

    schema: str | None
    name: str
    alias: str


class Form(Enum):
    """The kinds of expressions, each with the meaning of its `text`."""

    PARAMETER = auto()  # its name
    NUMBER = auto()  # its digits
    NAME = auto()  # a column or a keyword, in lower case
    OPERATOR = auto()  # in upper case, with two arguments
    CALL = auto()  # the function in upper case; "CASE", "CAST" and "SELECT" count as functions
    ROW = auto()  # nothing; values in parentheses
    OTHER = auto()  # nothing; terms that follow each other, as in `INTERVAL :days DAY`


class Expression(NamedTuple):
    """A part of a statement that has a value.

    CASE has pairs of a condition and a result, CAST has a value and a type, and SELECT has its
    first value and then its other expressions.
    """

    form: Form
    text: str = ""
    arguments: tuple["Expression", ...] = ()
    # For a name: the tables in which to look for it, in this order.
    tables: tuple[TableName, ...] = ()

    def parts(self) -> Iterator["Expression"]:
        """Yield the expression and all expressions within it."""
        yield self
        for argument in self.arguments:
            yield from argument.parts()

    def parameters(self) -> list[str]:
        """Return the names of the parameters within it."""
        return [part.text for part in self.parts() if part.form is Form.PARAMETER]


class Assignment(NamedTuple):
    """A value that a statement stores."""

    # Its name is "" in an INSERT that lists no columns.
    column: Expression
    value: Expression
    # The place among the values of an INSERT.
    position: int = 0


@dataclass(eq=False)
class ParsedStatement:
    """The parts of an INSERT, UPDATE or DELETE."""

    # The table that it changes is the first.
    tables: list[TableName] = field(default_factory=list)
    assignments: list[Assignment] = field(default_factory=list)
    conditions: list[Expression] = field(default_factory=list)

    def expressions(self) -> list[Expression]:
        """Return the stored values and the conditions."""
        return [*(one.value for one in self.assignments), *self.conditions]


class _Group(NamedTuple):
    """The tokens within parentheses or brackets, or between CASE and END."""

    opener: str
    tokens: "list[_Token]"


_Token: TypeAlias = str | _Group
_Tokens: TypeAlias = Sequence[_Token]
_Scope: TypeAlias = tuple[TableName, ...]
_NOTHING = Expression(Form.OTHER)


def parse_statement(sql: str, *, folds_names: bool) -> ParsedStatement:
    """Parse a statement. `folds_names` turns the unquoted names of tables to lower case."""
    text = _LIST_PARAMETER.sub(r":\1", without_strings(sql))
    parser = _Parser(folds_names)
    parser.read_statement(_grouped(iter(_TOKEN.findall(text))))
    return parser.parsed


class _Parser:
    def __init__(self, folds_names: bool) -> None:
        self.parsed = ParsedStatement()
        self._folds_names = folds_names

    def read_statement(self, tokens: _Tokens) -> None:
        clauses = _clauses(_in_usual_form(tokens))
        scope = self._scope(clauses)
        verb, head = clauses[0]
        listed = [token for token in head if isinstance(token, _Group)]
        columns = self._list(listed[0].tokens, scope[:1]) if verb == "INSERT" and listed else []
        for keyword, clause in clauses[1:]:
            if keyword == "SET" or (keyword == "UPDATE" and "=" in clause):
                self._read_assignments(clause, scope)
            elif keyword == "VALUES":
                for row in _split(clause, ","):
                    if row and isinstance(row[0], _Group):
                        self._insert(columns, self._list(row[0].tokens, scope), scope)
            elif keyword == "SELECT":
                self._insert(columns, self._list(clause, scope[1:]), scope)
            elif keyword != "RETURNING":
                self.parsed.conditions += self._list(clause, scope)

    def _insert(self, columns: list[Expression], values: list[Expression], scope: _Scope) -> None:
        unnamed = Expression(Form.NAME, tables=scope[:1])
        for position, value in enumerate(values):
            if value.text == "*" and value.arguments[1] == _NOTHING:
                # After `*` or `table.*`, the position of a value does not show its column.
                self.parsed.conditions += values[position + 1 :]
                return
            column = columns[position] if position < len(columns) else unnamed
            self.parsed.assignments.append(Assignment(column, value, position))

    def _read_assignments(self, clause: _Tokens, scope: _Scope) -> None:
        for tokens in _split(clause, ","):
            if "=" in tokens:
                at = tokens.index("=")
                sides = (
                    self._expression(tokens[:at], scope),
                    self._expression(tokens[at + 1 :], scope),
                )
                self.parsed.assignments += [Assignment(*pair) for pair in pairs_of(*sides)]

    def _scope(self, clauses: list[tuple[str, list[_Token]]]) -> _Scope:
        """Return the tables of a statement or a subquery, and add them to those of the whole."""
        tables = []
        for keyword, clause in clauses:
            for tokens in _split(clause, ",") if keyword in _WITH_TABLES else ():
                words = [token for token in tokens if _word(token) not in _MODIFIERS]
                if words and _is_name(words[0]) and "=" not in words:
                    *schema, name = _name_parts(str(words[0]), self._folds_names)
                    alias = str(words[1]) if len(words) > 1 and _is_name(words[1]) else name
                    tables.append(TableName(schema[-1] if schema else None, name, _lower(alias)))
        self.parsed.tables += tables
        return tuple(tables)

    def _list(self, tokens: _Tokens, scope: _Scope) -> list[Expression]:
        return [self._expression(each, scope) for each in _split(tokens, ",")]

    def _expression(self, tokens: _Tokens, scope: _Scope) -> Expression:
        words = list(map(_word, tokens))
        if words[:1] == ["SELECT"]:
            clauses = _clauses(tokens)
            scope = self._scope(clauses) + scope
            parts = [part for _, clause in clauses for part in self._list(clause, scope)]
            return Expression(Form.CALL, "SELECT", tuple(parts))
        if "AS" in words:  # an alias
            return self._expression(tokens[: words.index("AS")], scope)
        for operators in _OPERATORS:
            if (at := _last_operator(words, operators)) is not None:
                sides = (
                    self._expression(tokens[:at], scope),
                    self._expression(tokens[at + 1 :], scope),
                )
                return Expression(Form.OPERATOR, words[at], sides)
        if "::" in words:
            return self._cast(tokens, "::", scope)
        terms = list(self._terms(tokens, scope))
        return terms[0] if len(terms) == 1 else Expression(Form.OTHER, arguments=tuple(terms))

    def _terms(self, tokens: _Tokens, scope: _Scope) -> Iterator[Expression]:
        remaining = list(tokens)
        while remaining:
            token = remaining.pop(0)
            if isinstance(token, _Group):
                yield self._group(token, scope)
            elif token[0] == ":":
                yield Expression(Form.PARAMETER, token[1:])
            elif re.fullmatch(r"\d+\.?\d*|\.\d+", token):
                yield Expression(Form.NUMBER, token)
            elif not _is_name(token):
                yield _NOTHING
            elif remaining and isinstance(group := remaining[0], _Group) and group.opener == "(":
                yield self._call(token.upper(), group.tokens, scope)
                remaining.pop(0)
            else:
                *owner, name = map(str.lower, _name_parts(token))
                tables = tuple(
                    one for one in scope if owner[-1:] in ([], [one.alias], [one.name.lower()])
                )
                # In an upsert, another qualifier means the row that was not inserted.
                is_column = tables or not owner
                yield Expression(Form.NAME, name, (), tables) if is_column else self._inserted(name)

    def _inserted(self, column: str) -> Expression:
        """Return the value that an upsert has tried to insert, or else all that it can be."""
        assignments = self.parsed.assignments
        if named := [one.value for one in assignments if one.column.text == column]:
            return named[0]
        unnamed = [one.value for one in assignments if not one.column.text]
        return Expression(Form.CALL, "VALUES", tuple(unnamed))

    def _call(self, function: str, tokens: _Tokens, scope: _Scope) -> Expression:
        words = list(map(_word, tokens))
        if function == "CAST" and "AS" in words:
            return self._cast(tokens, "AS", scope)
        if function == "VALUES" and len(words) == 1:
            return self._inserted(_lower(words[0]))
        if words[:1] == ["SELECT"]:
            return Expression(Form.CALL, function, (self._expression(tokens, scope),))
        return Expression(Form.CALL, function, tuple(self._list(tokens, scope)))

    def _cast(self, tokens: _Tokens, separator: str, scope: _Scope) -> Expression:
        at = max(n for n, token in enumerate(tokens) if _word(token) == separator)
        sides = self._expression(tokens[:at], scope), self._expression(tokens[at + 1 :], ())
        return Expression(Form.CALL, "CAST", sides)

    def _group(self, group: _Group, scope: _Scope) -> Expression:
        if group.opener == "CASE":
            subject, *branches = _split(group.tokens, "WHEN", "ELSE")
            parts = []
            for branch in branches:
                *condition, result = _split(branch, "THEN")
                # `CASE a WHEN b` tests `a = b`, and an ELSE tests nothing.
                left = [*subject, "="] if subject else []
                tested = [*left, *condition[0]] if condition else []
                parts += [self._expression(tested, scope), self._expression(result, scope)]
            return Expression(Form.CALL, "CASE", tuple(parts))
        if group.tokens and _word(group.tokens[0]) == "SELECT":
            return self._expression(group.tokens, scope)
        values = self._list(group.tokens, scope)
        return values[0] if len(values) == 1 else Expression(Form.ROW, arguments=tuple(values))


def pairs_of(left: Expression, right: Expression) -> list[tuple[Expression, Expression]]:
    """Return the two sides of an equation; for `(a, b) = (x, y)`, the sides of both equations."""
    if left.form is Form.ROW and right.form in (Form.ROW, Form.CALL):
        return list(zip(left.arguments, right.arguments, strict=False))
    return [(left, right)]


def _grouped(tokens: Iterator[str], closer: str = "") -> list[_Token]:
    found: list[_Token] = []
    for token in tokens:
        word = token.upper()
        if word == closer:
            break
        found.append(_Group(word, _grouped(tokens, _OPENERS[word])) if word in _OPENERS else token)
    return found


def _in_usual_form(tokens: _Tokens) -> _Tokens:
    """Rewrite an INSERT that has MySQL's `VALUE (...)`, or its SELECT in parentheses."""
    words = list(map(_word, tokens))
    if words[:1] != ["INSERT"]:
        return tokens
    for at, token in enumerate(tokens[1:], 1):
        if words[at] in _CLAUSES:
            break
        # The word can also be a table, or the end of OVERRIDING SYSTEM VALUE.
        if words[at] == "VALUE" and words[at - 1] not in ("INSERT", "INTO", "SYSTEM", "USER"):
            return [*tokens[:at], "VALUES", *tokens[at + 1 :]]
        if isinstance(token, _Group) and token.tokens and _word(token.tokens[0]) == "SELECT":
            return [*tokens[:at], *token.tokens, *tokens[at + 1 :]]
    return tokens


def _clauses(tokens: _Tokens) -> list[tuple[str, list[_Token]]]:
    """Return each keyword that begins a clause, with the tokens up to the next one."""
    clauses: list[tuple[str, list[_Token]]] = []
    previous = ""
    for token in tokens:
        word = _word(token)
        # After ON DUPLICATE KEY UPDATE, VALUES is a function.
        is_function = word == "VALUES" and len(clauses) > 1
        is_operator = word == "FROM" and previous == "DISTINCT"
        if not clauses or (word in _CLAUSES and not (is_function or is_operator)):
            clauses.append((word, []))
        else:
            clauses[-1][1].append(token)
        previous = word
    return clauses


def _split(tokens: _Tokens, *separators: str) -> list[list[_Token]]:
    parts: list[list[_Token]] = [[]]
    for token in tokens:
        if _word(token) in separators:
            parts.append([])
        else:
            parts[-1].append(token)
    return parts


def _last_operator(words: list[str], operators: Collection[str]) -> int | None:
    """Return the place of the last operator that is not the sign of a factor."""
    for at in reversed(range(len(words))):
        is_sign = words[at] in ("+", "-") and at > 0 and words[at - 1] in ARITHMETIC
        if words[at] in operators and not is_sign:
            return at
    return None


def _word(token: _Token) -> str:
    return token.upper() if isinstance(token, str) else ""


def _is_name(token: _Token) -> bool:
    return isinstance(token, str) and _NAME.match(token) is not None


def _name_parts(token: str, folds: bool = False) -> list[str]:
    return [
        quoted or backticked or (plain.lower() if folds else plain)
        for quoted, backticked, plain in _NAME_PART.findall(token)
    ]


def _lower(token: str) -> str:
    return token.strip('"`').lower()
