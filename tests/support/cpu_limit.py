"""A pytest plugin for mutmut, which ends the process if a test hangs in a loop.

It limits CPU time. With a limit on elapsed time, a busy machine would make surviving mutants look killed.
"""

import signal

_LIMIT_S = 10.0


def pytest_runtest_logstart() -> None:
    # mutmut reports a process that dies of SIGXCPU as a timeout.
    signal.signal(signal.SIGPROF, lambda *_: signal.raise_signal(signal.SIGXCPU))
    signal.setitimer(signal.ITIMER_PROF, _LIMIT_S)


def pytest_runtest_logfinish() -> None:
    signal.setitimer(signal.ITIMER_PROF, 0)
