#!/usr/bin/env bash
# Makes the nodes of this host read their files now, and waits until they have.
set -euo pipefail
# A page may write an invalid config on purpose.
systemctl reload 'mesh@*' || exit 0
for socket in $(compgen -G '/run/mesh/*/admin.sock'); do
    while curl --silent --unix-socket "$socket" http://localhost/api/v1/reload | grep true; do
        sleep 0.05
    done
done
