"""proto/openapi.yaml describes the coordinator's responses, and its calls to participants."""

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import httpx
import jsonschema
import pytest
import yaml
from trypact_coordinator.core.events import Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    BranchSpec,
    BranchState,
    Decision,
    Failure,
    FenceStatus,
    Kind,
    Operation,
    State,
)
from trypact_coordinator.ports import (
    Deletion,
    ExpiredQuery,
    ExpiredRow,
    FenceQuery,
    FenceRequest,
    Skip,
)
from trypact_coordinator.transport import fence_wire, http_wire

from tests.support.repository import ROOT
from tests.support.servers.process import BIN

pytestmark = pytest.mark.long

# 503 is an outcome, for example after a timeout of 1 ms.
CONFIGURATION = """
[checks.not_a_server_error]
expected-statuses = ["2xx", "4xx", "503"]
"""
CHECKS = (
    "not_a_server_error,status_code_conformance,content_type_conformance,"
    "response_headers_conformance,response_schema_conformance"
)


@pytest.fixture(scope="module")
def document() -> Any:
    return yaml.safe_load((ROOT / "proto/openapi.yaml").read_text())


def validate(document: Any, name: str, value: object) -> None:
    """Validate a value that has exactly the fields of a schema."""
    jsonschema.validate(value, {**document, "$ref": f"#/components/schemas/{name}"})
    assert isinstance(value, dict)
    optional = {
        "trace_parent",
        "rehearsal",
        "slow_commit",
        "slow_commit_ms",
        "shared_results",
        "omitted_results",
        "tried",
        "no_cancel",
        "follows_pivot",
        "cause",
        "key_prefix",
        "fence_id",
        "replay",
        "database",
        "secret",
        "stuck_after_decision",
        "deadline_us",
    }
    described = set(document["components"]["schemas"][name]["properties"])
    assert set(value) == described - optional


@pytest.mark.soak
@pytest.mark.processes
@pytest.mark.parametrize(
    ("phases", "examples"),
    [
        ("examples,fuzzing", 15),
        pytest.param(
            "examples,coverage,fuzzing,stateful",
            100,
            marks=pytest.mark.timeout(1800),
        ),
    ],
)
async def test_server_responds_to_generated_requests_as_described(
    http: httpx.AsyncClient, tmp_path: Path, phases: str, examples: int
) -> None:
    described = yaml.safe_load((ROOT / "proto/openapi.yaml").read_text())
    # Random names would end nearly all requests with UNKNOWN_PARTICIPANT or UNKNOWN_TRANSACTION.
    components = described["components"]
    components["schemas"]["Action"] = {"enum": ["inventory.reserve", "inventory.tell"]}
    components["schemas"]["BranchId"] = {"type": "string", "pattern": "^[ab]$"}
    components["parameters"]["xid"]["schema"] = {"type": "string", "pattern": "^t-[0-9]$"}
    (tmp_path / "openapi.json").write_text(json.dumps(described))
    (tmp_path / "schemathesis.toml").write_text(CONFIGURATION)

    process = await asyncio.create_subprocess_exec(
        *(BIN / "schemathesis", "run", "openapi.json", "--url", str(http.base_url.join("/"))),
        *("--checks", CHECKS, "--phases", phases, "--max-examples", str(examples)),
        *("--generation-deterministic", "--suppress-health-check=all", "--request-timeout=120"),
        cwd=tmp_path,
        env={"NO_COLOR": "1"},
        stdout=asyncio.subprocess.PIPE,
    )
    output = (await process.communicate())[0].decode()

    assert process.returncode == 0, output
    assert "Tested: 12" in output, output


def test_examples_of_the_reference_have_the_described_fields(document: Any) -> None:
    page = (ROOT / "docs/reference/http.md").read_text()
    call, transaction = re.findall(r'^(\{"xid".*?)\n```', page, re.MULTILINE | re.DOTALL)
    validate(document, "Call", json.loads(call))
    validate(document, "Transaction", json.loads(transaction))


def test_requests_to_the_fence_match_the_reference_and_the_schemas(document: Any) -> None:
    page = (ROOT / "docs/reference/http.md").read_text()
    section = page.partition("### Fence requests")[2].partition("\n## ")[0]
    examples = iter(re.findall(r"(?s)```json\n(.*?)```", section))
    row = ExpiredRow("t-1", "use", "limits.use", Kind.TCC, FenceStatus.CONFIRMED)
    methods: list[tuple[str, str, FenceRequest[Any] | None]] = [
        ("Inspect", "FencePage", FenceQuery("limits", (("t-1", "use"),))),
        ("ListExpired", "ExpiredPage", ExpiredQuery("limits", 86_400_000)),
        ("DeleteExpired", "Deleted", Deletion("limits", 86_400_000, (row,), 1_767_312_000_000_000)),
        (
            "Skip",
            "SkipResult",
            Skip("limits", "t-1", "use", row.action, row.kind, Operation.CONFIRM),
        ),
        ("Describe", "ActionDescription", None),
    ]
    for request_schema, answer_schema, request in methods:
        sent, answer = json.loads(next(examples)), next(examples)
        validate(document, request_schema, sent)
        validate(document, answer_schema, json.loads(answer))
        if request:
            assert json.loads(fence_wire.body_of(request, 5000)) == sent
            assert not isinstance(fence_wire.answer_of_body(request, answer.encode()), Unknown)


def test_schemas_have_all_states(document: Any) -> None:
    schemas = document["components"]["schemas"]
    for name, states in (("Transaction", State), ("BranchOutcome", BranchState)):
        assert set(schemas[name]["properties"]["state"]["enum"]) == {s.name.lower() for s in states}


@pytest.mark.parametrize("operation", Operation)
def test_call_of_the_coordinator_is_described(document: Any, operation: Operation) -> None:
    branch = BranchSpec("use", Kind.TCC, "limits.use", b'{"cents":500}')
    not_after = 1_767_225_605_000_000 if operation is Operation.TRY else 0
    decision = Decision.UNDECIDED if operation is Operation.TRY else Decision.CONFIRM
    call = Call("t-1", branch, operation, 1, decision, 1000, not_after, "00-a-b-01")
    body = http_wire.body_of(call)
    headers = http_wire.headers_of(call, body, [b"key"], 1_767_225_600)

    validate(document, "Call", json.loads(body))
    for parameter in document["webhooks"]["call"]["post"]["parameters"]:
        if "name" in parameter:
            jsonschema.validate(headers[parameter["name"]], parameter["schema"])


def test_coordinator_accepts_the_described_answers(document: Any) -> None:
    answers = {}
    for status, response in document["webhooks"]["call"]["post"]["responses"].items():
        if content := response.get("content", {}).get(http_wire.JSON):
            jsonschema.validate(content["example"], {**document, **content["schema"]})
            body = json.dumps(content["example"]).encode()
            answer = http_wire.answer_of(int(status), http_wire.JSON, "", body, 0)
            answers[status] = (
                answer.failure if isinstance(answer, Unknown) else type(answer).__name__
            )

    assert answers == {
        "200": "Ok",
        "202": "Pending",
        "409": "Refused",
        "500": Failure.HANDLER_FAILED,
    }
