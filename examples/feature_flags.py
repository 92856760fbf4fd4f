"""Feature flags for OpenFeature. Start it with: python feature_flags.py"""

import json
import time
from typing import Any

from openfeature import api
from openfeature.exception import FlagNotFoundError
from openfeature.flag_evaluation import FlagResolutionDetails, Reason
from openfeature.provider import AbstractProvider, Metadata

import raftkv


class RaftkvProvider(AbstractProvider):
    """The flag NAME is the key flags/NAME. Evaluating it sends no request."""

    def __init__(self, client: raftkv.Client) -> None:
        super().__init__()
        self.flags = client.view("flags/")

    def get_metadata(self) -> Metadata:
        return Metadata("raftkv")

    def initialize(self, evaluation_context: object) -> None:
        self.flags.start()

    def shutdown(self) -> None:
        self.flags.close()

    def resolve(
        self, flag_key: str, default_value: Any, evaluation_context: object = None
    ) -> FlagResolutionDetails[Any]:
        item = self.flags.get(f"flags/{flag_key}")
        if item is None:
            raise FlagNotFoundError(f"there is no key flags/{flag_key}")
        value = item.text if isinstance(default_value, str) else json.loads(item.text)

        # The SDK checks the type, and rejects 1 for a float.
        if isinstance(default_value, float) and type(value) is int:
            value = float(value)
        return FlagResolutionDetails(value, reason=Reason.STATIC)

    resolve_boolean_details = resolve_string_details = resolve_object_details = resolve
    resolve_integer_details = resolve_float_details = resolve


if __name__ == "__main__":
    api.set_provider_and_wait(RaftkvProvider(raftkv.Client()))
    while True:
        print("new checkout:", api.get_client().get_boolean_value("new-checkout", False), flush=True)
        time.sleep(1)
