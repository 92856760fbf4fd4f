"""A minimal Kubernetes API client for the Helm chart's hooks."""

import json
import os
import ssl
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, Protocol

from raftkv.base.tls_contexts import create_tls_context
from raftkv.cli.output import CliError

_SERVICE_ACCOUNT_DIR = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_TIMEOUT_S = 20.0


class KubernetesClient(Protocol):
    """Access to the Kubernetes resources of one namespace."""

    def request(self, method: str, path: str, body: object = None) -> dict[str, Any] | None:
        """Send a request for the resource at ``path``, such as ``pods`` or ``statefulsets/raftkv``.

        Returns the decoded response, or None if the object doesn't exist or, for a POST, already exists.
        Raises ``CliError`` for all other errors.
        """
        ...


class InClusterKubernetesClient:
    """A ``KubernetesClient`` that uses the current pod's service account and namespace.

    The constructor raises ``CliError`` outside a pod.
    """

    def __init__(self) -> None:
        try:
            self._host = os.environ["KUBERNETES_SERVICE_HOST"]
            self._port = int(os.environ["KUBERNETES_SERVICE_PORT"])
            self._namespace = (_SERVICE_ACCOUNT_DIR / "namespace").read_text().strip()
            self._token = (_SERVICE_ACCOUNT_DIR / "token").read_text().strip()
            self._tls_context = create_tls_context(ssl.SSLContext, _SERVICE_ACCOUNT_DIR / "ca.crt")
        except KeyError, OSError:
            raise CliError(
                "this command must run in a pod with a service account, as in the Helm chart"
            ) from None

    def request(self, method: str, path: str, body: object = None) -> dict[str, Any] | None:
        api_prefix = "apis/apps/v1" if path.startswith("statefulsets") else "api/v1"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        data = None if body is None else json.dumps(body)
        try:
            with closing(
                HTTPSConnection(self._host, self._port, timeout=_TIMEOUT_S, context=self._tls_context)
            ) as connection:
                connection.request(
                    method, f"/{api_prefix}/namespaces/{self._namespace}/{path}", data, headers
                )
                response = connection.getresponse()
                document: dict[str, Any] = json.load(response)
        except (OSError, HTTPException, ValueError) as error:
            raise CliError(f"Kubernetes didn't respond to {method} {path}: {error}. Try again") from error
        if response.status == (HTTPStatus.CONFLICT if method == "POST" else HTTPStatus.NOT_FOUND):
            return None
        if response.status >= HTTPStatus.MULTIPLE_CHOICES:  # not 2xx
            raise CliError(f"Kubernetes rejected {method} {path}: {document.get('message', response.reason)}")
        return document
