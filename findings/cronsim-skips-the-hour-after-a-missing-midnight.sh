#!/usr/bin/env bash
# cronsim 2.9: if summer time begins at midnight, as in Santiago on 2027-09-05, the day begins at 01:00. An
# expression with "*" in its minute skips that hour if it names the weekday or the date. cronsim jumps to 00:00
# of the day, which doesn't exist and counts as 01:00, and then adds an hour.
#
# Seen with Python 3.11. All three should be due on 2027-09-05 at 01:00:
#   */30 1 * * *: 2027-09-05 01:00:00-03:00
#   */30 1-4 * * 0: 2027-09-05 02:00:00-03:00
#   */30 1 5 9 *: 2028-09-05 01:00:00-03:00
#
# It also loses half an hour where the clocks change by 30 minutes, because its steps of an hour then end at
# half past. On Lord Howe Island, this should be due on 2024-10-06 at 04:00:
#   */20 4 * * *: 2024-10-06 04:40:00+11:00
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv env
env/bin/pip install -q --disable-pip-version-check cronsim==2.9 tzdata==2025.2
# An empty search path makes Python use the pinned time zones.
PYTHONTZPATH='' env/bin/python - <<'PYTHON' | tee seen
from datetime import datetime
from zoneinfo import ZoneInfo

from cronsim import CronSim

start = datetime(2027, 9, 4, 12, tzinfo=ZoneInfo("America/Santiago"))
for expression in ("*/30 1 * * *", "*/30 1-4 * * 0", "*/30 1 5 9 *"):
    print(f"{expression}: {next(CronSim(expression, start))}")
start = datetime(2024, 10, 6, tzinfo=ZoneInfo("Australia/Lord_Howe"))
print(f"*/20 4 * * *: {next(CronSim('*/20 4 * * *', start))}")
PYTHON
diff - seen <<'EXPECTED'
*/30 1 * * *: 2027-09-05 01:00:00-03:00
*/30 1-4 * * 0: 2027-09-05 02:00:00-03:00
*/30 1 5 9 *: 2028-09-05 01:00:00-03:00
*/20 4 * * *: 2024-10-06 04:40:00+11:00
EXPECTED
