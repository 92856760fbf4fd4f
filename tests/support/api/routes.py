"""All routes that a node serves, and their OpenAPI document."""

import json
from typing import Any

from raftkv.api.route_list import encode_openapi_document, list_routes
from raftkv.features.installed import FEATURES

ROUTES = list_routes(FEATURES)


def load_openapi_document() -> dict[str, Any]:
    return json.loads(encode_openapi_document(FEATURES))
