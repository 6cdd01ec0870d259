"""The parts of the SDK that the coordinator uses too. They import no other part of the SDK."""
