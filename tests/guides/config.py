"""Applies a `change in` block to a TOML file."""

import json
import tomllib
from typing import Any

from page import PageError

Table = dict[str, Any]


def change(original: str, changes: str) -> str:
    config = tomllib.loads(original)
    merge(config, tomllib.loads(changes))
    return format_table(config, "")


def merge(table: Table, changes: Table) -> None:
    for key, value in changes.items():
        if isinstance(value, dict):
            merge(table.setdefault(key, {}), value)
        elif is_table_array(value):
            identities = [identity(entry) for entry in table.get(key, [])]
            for entry in value:
                if identity(entry) not in identities:
                    raise PageError(f"the file has no [[{key}]] with {identity(entry)}: use `add to`")
                table[key][identities.index(identity(entry))] = entry
        else:
            table[key] = value


def identity(entry: Table) -> object:
    return next((entry[key] for key in ("name", "listen", "who", "cluster") if key in entry), None), entry.get("path")


def is_table_array(value: object) -> bool:
    return isinstance(value, list) and any(isinstance(entry, dict) for entry in value)


def format_table(table: Table, prefix: str) -> str:
    keys, tables = "", ""
    for key, value in table.items():
        name = prefix + key
        if isinstance(value, dict):
            tables += f"\n[{name}]\n" + format_table(value, f"{name}.")
        elif is_table_array(value):
            tables += "".join(f"\n[[{name}]]\n" + format_table(entry, f"{name}.") for entry in value)
        else:
            keys += f"{key} = {json.dumps(value)}\n"
    return keys + tables
