"""Numbers at each place in a model. tests/sdk/languages has the file of test values."""

import dataclasses
import math
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import pydantic
import pytest
from google.protobuf.wrappers_pb2 import DoubleValue
from trypact._shared.protocol.limits import DECIMAL_EXPONENT_MAX
from trypact.errors import PayloadError
from trypact.payload import decode, encode
from typing_extensions import TypedDict


@dataclasses.dataclass
class Line:
    price: Decimal


class Item(TypedDict):
    price: Decimal


class Pair(NamedTuple):
    sku: str
    price: Decimal


class Tree[ValueT](pydantic.BaseModel, strict=True):
    kind: Literal["tree"] = "tree"
    price: ValueT | None = pydantic.Field(None, validation_alias=pydantic.AliasChoices("p", "q"))
    more: list[Tree[ValueT]] = []


class Leaf(pydantic.BaseModel):
    kind: Literal["leaf"]


class Flat(pydantic.BaseModel):
    price: Decimal = pydantic.Field(validation_alias=pydantic.AliasPath("lines", 0, "price"))


def model(codec: str, field: Any) -> Any:
    if codec == "pydantic":
        return pydantic.create_model("Model", v=(field, ...))
    make: Any = msgspec.defstruct if codec == "msgspec" else dataclasses.make_dataclass
    return make("Model", [("v", field)])


CODECS = ("dataclass", "msgspec", "pydantic")
SHAPES: list[tuple[tuple[str, ...], Any, str]] = [
    (CODECS, Decimal | None, "%s"),
    (CODECS, list[Line], '[{"price":%s}]'),
    (CODECS, dict[str, tuple[str, Decimal]], '{"a":["b",%s]}'),
    (CODECS, tuple[Decimal, ...], "[1,%s]"),
    (CODECS[1:], Item, '{"price":%s}'),
    (CODECS[1:], Pair, '["a",%s]'),
    (("pydantic",), Annotated[Decimal, pydantic.Field(allow_inf_nan=True)], "%s"),
    (("pydantic",), Annotated[Decimal, pydantic.AfterValidator(abs), pydantic.Field(gt=0)], "%s"),
    (("pydantic",), pydantic.RootModel[int | Decimal], "%s"),
    (("pydantic",), Flat, '{"lines":[{"price":%s}]}'),
    (
        ("pydantic",),
        Annotated[Tree[Decimal] | Leaf, pydantic.Field(discriminator="kind")],
        '{"kind":"tree","more":[{"q":%s}]}',
    ),
]


@pytest.mark.parametrize(
    ("codec", "field", "shape"), [(codec, *rest) for codecs, *rest in SHAPES for codec in codecs]
)
def test_nested_decimal_is_exact_and_finite(codec: str, field: Any, shape: str) -> None:
    wanted, payload = model(codec, field), f'{{"v":{shape}}}'.encode()

    for text in (b"19.90", b"1.123456789012345678", b"1E-%d" % DECIMAL_EXPONENT_MAX):
        assert b'"%s"' % text in encode(decode(payload % text, wanted))
    for text in (b'"NaN"', b"1E-%d" % (DECIMAL_EXPONENT_MAX + 1), b"1e" + b"9" * 30):
        with pytest.raises(PayloadError):
            decode(payload % text, wanted)


@pytest.mark.parametrize("codec", CODECS)
def test_untyped_number_is_a_float_unless_that_loses_digits(codec: str) -> None:
    short, long = decode(b'{"v":[19.90,1.123456789012345678]}', model(codec, Any)).v

    assert (type(short), short, str(long)) == (float, 19.9, "1.123456789012345678")


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("number", [Decimal("NaN"), Decimal("-Inf"), Decimal("1e999"), math.nan])
def test_encoding_rejects_number_that_is_not_finite(codec: str, number: object) -> None:
    with pytest.raises(PayloadError, match=r"v\[0\] is "):
        encode(model(codec, Any)(v=[number]))


def test_protobuf_encoding_rejects_number_that_is_not_finite() -> None:
    with pytest.raises(PayloadError, match="is not a finite number"):
        encode(DoubleValue(value=math.inf))


def german(value: Any) -> Any:
    """Read a string such as "1.234,50", and leave a number as it is."""
    return value.replace(".", "").replace(",", ".") if isinstance(value, str) else value


class Before(pydantic.BaseModel):
    price: Decimal

    @pydantic.model_validator(mode="before")
    @classmethod
    def rename(cls, data: Any) -> Any:
        return {"price": german(data["v"])}


class Wrap(pydantic.BaseModel):
    v: Decimal

    @pydantic.model_validator(mode="wrap")
    @classmethod
    def read(cls, data: Any, handler: Any) -> Any:
        return handler({"v": german(data["v"])})


class Init(pydantic.BaseModel):
    v: Decimal

    def __init__(self, v: Any) -> None:
        super().__init__(v=german(v))


VALIDATORS = [
    pydantic.BeforeValidator(german),
    pydantic.BeforeValidator(lambda v: round(v, 2)),
    pydantic.WrapValidator(lambda v, handler: handler(german(v))),
    pydantic.PlainValidator(lambda v: Decimal(str(german(v)))),
]
BY_TYPE = Annotated[
    Annotated[Decimal, pydantic.Tag("float")] | Annotated[int, pydantic.Tag("str")],
    pydantic.Discriminator(lambda v: type(v).__name__),
]


@pytest.mark.parametrize(
    "wanted",
    [Before, Wrap, Init, model("pydantic", BY_TYPE)]
    + [model("pydantic", Annotated[Decimal, validator]) for validator in VALIDATORS],
)
def test_pydantic_validator_gets_a_number_unless_a_float_would_round(wanted: Any) -> None:
    short, long = b'{"v":19.99}', b'{"v":1.123456789012345678}'

    assert list(vars(decode(short, wanted)).values()) == [Decimal("19.99")]
    with pytest.raises(PayloadError, match=r"v has more digits .* send it as a string"):
        decode(long, wanted)


@pytest.mark.parametrize("dollars", [b"19.99", b'"19.99"'])
def test_pydantic_validator_converts_a_fraction_to_an_integer(dollars: bytes) -> None:
    cents = Annotated[int, pydantic.BeforeValidator(lambda v: int(Decimal(str(v)) * 100))]

    assert decode(b'{"v":%s}' % dollars, model("pydantic", cents)).v == 1999


@pytest.mark.parametrize(
    "text", [b"0.4", b"true", b"5.0000000000000000001", b"1.152921504606847e18", b'"NaN"']
)
def test_pydantic_integer_with_a_validator_is_not_rounded(text: bytes) -> None:
    wanted = model("pydantic", Annotated[int, pydantic.BeforeValidator(german)])

    with pytest.raises(PayloadError):
        decode(b'{"v":%s}' % text, wanted)


def test_pydantic_union_with_str_loses_the_scale_but_no_digit() -> None:
    wanted = model("pydantic", list[Decimal | str])
    numbers = decode(b'{"v":[19.90,1.123456789012345678]}', wanted).v

    assert [*map(str, numbers)] == ["19.9", "1.123456789012345678"]
