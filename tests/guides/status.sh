#!/usr/bin/env bash
# Fails if a node on this host reports a problem at one of the manual's admin ports.
set -euo pipefail
for address in $(ss -Hltnp | awk '/"mesh"/ && $4 ~ /:748[02]$/ { print $4 }'); do
    mesh status --check --admin "$address"
    # The status reports an unavailable site only after a delay. An agent has no sites.
    if mesh sites --scope node --admin "$address" 2>/dev/null | grep --word-regexp unavailable; then
        exit 1
    fi
done
