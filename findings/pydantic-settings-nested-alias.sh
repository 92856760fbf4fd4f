#!/usr/bin/env bash
# In pydantic-settings 2.16.4, a source of lower priority wins over the environment if a nested field has two aliases,
# the environment uses the second, and that source the first. For a field at the top, the environment wins.
#
# Seen:
#   top: environment
#   nested: fallback
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m pip install -q --disable-pip-version-check --target lib pydantic-settings==2.16.4 pydantic==2.14.4 2>/dev/null
SERVER=environment DB__SERVER=environment PYTHONPATH=lib python3 - <<'PYTHON' | tee seen
from pydantic import AliasChoices, BaseModel, Field
from pydantic_settings import BaseSettings


class Database(BaseModel):
    host: str = Field(validation_alias=AliasChoices("host", "server"))


class Settings(BaseSettings, env_nested_delimiter="__"):
    name: str = Field(validation_alias=AliasChoices("first_alias", "server"))
    db: Database

    @classmethod
    def settings_customise_sources(cls, settings_cls, init_settings, env_settings, **_):
        return env_settings, init_settings  # the first has the highest priority


settings = Settings(first_alias="fallback", db={"host": "fallback"})
print(f"top: {settings.name}\nnested: {settings.db.host}")
PYTHON
diff - seen <<'EXPECTED'
top: environment
nested: fallback
EXPECTED
