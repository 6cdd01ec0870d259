"""Arranges an Explanation as labelled lines, in the same order for alerts and the terminal."""

from trypact.v1 import admin_pb2


def first_line(explanation: admin_pb2.Explanation) -> str:
    """Return the sentences that precede the fields."""
    return f"{explanation.summary} {explanation.urgency}".strip()


def field_groups(explanation: admin_pb2.Explanation) -> list[list[tuple[str, str]]]:
    """Return the labels and texts of the facts, the recommendation and the background."""
    recommendation = explanation.recommendation
    action = {
        "What to do": recommendation.text,
        "Command": recommendation.command_line and f"`{recommendation.command_line}`",
        "Otherwise": recommendation.alternative,
    }
    groups = [
        [(field.label, field.text) for field in explanation.facts],
        [(label, text) for label, text in action.items() if text],
        [(field.label, field.text) for field in explanation.background],
    ]
    return [group for group in groups if group]


def as_text(explanation: admin_pb2.Explanation) -> str:
    """Return one line for each field, with an empty line between the groups."""
    groups = [
        "\n".join(f"{label}: {text}" for label, text in group)
        for group in field_groups(explanation)
    ]
    return "\n\n".join([first_line(explanation), *groups])
