#!/usr/bin/env bash
# Fails if a node on this host should run and does not, or reports a problem at one of the manual's admin listeners.
set -euo pipefail
for unit in $(systemctl list-units --all --plain --no-legend 'mesh*.service' | awk '{ print $1 }'); do
    state=$(systemctl is-active "$unit") || true
    # A page may stop a node for good only by disabling it.
    if [[ $state == active ]] || { [[ $state == inactive ]] && ! systemctl is-enabled --quiet "$unit"; }; then
        continue
    fi
    echo "$unit is $state"
    exit 1
done
for address in $(ss -Hltnp | awk '/"mesh"/ && $4 ~ /:748[02]$/ { print $4 }'; compgen -G '/run/mesh/*/admin.sock'); do
    mesh status --check --admin "$address"
    # The status reports an unavailable site only after a delay. An agent has no sites.
    if mesh sites --scope node --admin "$address" 2>/dev/null | grep --word-regexp unavailable; then
        exit 1
    fi
done
