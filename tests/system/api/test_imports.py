"""Tests for the modules that the REST API imports in a new process."""

import subprocess
import sys


def test_importing_api_package_does_not_import_openapi_modules() -> None:
    code = "import sys, raftkv.api; assert not [name for name in sys.modules if 'openapi' in name]"
    subprocess.run([sys.executable, "-c", code], check=True)
