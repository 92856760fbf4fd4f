"""What the REST API imports, seen in a new process."""

import subprocess
import sys


def test_a_node_that_starts_does_not_import_the_openapi_document() -> None:
    code = "import sys, raftkv.api; assert not [name for name in sys.modules if 'openapi' in name]"
    subprocess.run([sys.executable, "-c", code], check=True)
