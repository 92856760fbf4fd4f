"""Tests that the checks of ``tools/e2e/systemd.py`` can fail."""

from unittest.mock import Mock

import pytest

from tools.e2e.systemd import REHEARSAL, Hosts, Step, read_steps, restore


def restore_with_outputs(outputs: list[str]) -> None:
    def follow(step: Step) -> list[str]:
        return outputs if len(step.nodes) > 1 else ["rehearsal/before"]

    restore(Mock(Hosts, follow=follow), read_steps(*REHEARSAL), {})


@pytest.mark.parametrize("outputs", [["", "", ""], ["checksum a:", "checksum a:", "checksum b:"]])
def test_restore_needs_same_checksum_from_every_host(outputs: list[str]) -> None:
    restore_with_outputs(["checksum a:"] * 3)
    with pytest.raises(AssertionError):
        restore_with_outputs(outputs)
