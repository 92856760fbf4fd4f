"""Disk fault injection: system calls that fail through strace, and small filesystems that can fill up.

The probe and mount functions return the reason why this machine can't inject a fault, or None if it can. This
module is also used without pytest.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path


def probe_strace_failure(directory: Path, *, attach: bool = False) -> str | None:
    """Try to make an fdatasync fail. If ``attach`` is true, also try to attach to a running process."""
    if shutil.which("strace") is None:
        return "strace is not installed (apt install strace)"
    if not hasattr(os, "fdatasync"):
        return "this system has no fdatasync"
    script = "import os, sys\nfd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)\n"
    script += "try: os.fdatasync(fd)\nexcept OSError: sys.exit(42)"
    command = ["strace", "-f", "--seccomp-bpf", *build_strace_options("error=EIO", Path(os.devnull))]
    result = subprocess.run(
        [*command, sys.executable, "-c", script, str(directory / "probe")], capture_output=True, check=False
    )
    if result.returncode != 42:
        return f"strace can't inject faults: {result.stderr.decode()[:200]}"
    if attach and (reason := _probe_attach_failure()):
        return f"strace can't attach to a running process: {reason}"
    return None


def _probe_attach_failure() -> str | None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as target:
        tracer = subprocess.Popen(
            ["strace", "-f", "-o", os.devnull, "-p", str(target.pid)], stderr=subprocess.PIPE
        )
        assert tracer.stderr is not None
        output = tracer.stderr.readline().decode()  # "Process N attached", or an error
        assert target.stdin is not None
        target.stdin.close()
        target.wait()
        tracer.communicate()
    return None if "attached" in output else output


def build_strace_options(fault: str, output: Path) -> list[str]:
    """Return options that inject ``fault`` (see strace's --inject) into fdatasync and trace to ``output``."""
    return ["-qq", "-o", str(output), "-e", "trace=fdatasync", "-e", f"inject=fdatasync:{fault}"]


def mount_tmpfs(directory: Path, size: str) -> str | None:
    """Create ``directory``, and mount a tmpfs of ``size`` there."""
    directory.mkdir(exist_ok=True)
    command = ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(directory)]
    if shutil.which("mount") is None or subprocess.run(command, capture_output=True, check=False).returncode:
        return "mounting a small filesystem needs root"
    return None


def unmount(directory: Path) -> None:
    subprocess.run(["umount", "-l", str(directory)], check=True)
