#!/bin/bash
# The steps of ssh_certificates.rs. They run in new namespaces, with accounts that exist only there.
set -euxo pipefail
[[ $$ == 1 ]]

mount -t tmpfs -o mode=755 tmpfs /run
export HOME="/run/O'Neil at home" PATH="/run/bin:$PATH:/usr/sbin" XDG_CONFIG_HOME="/run/it's 100% mine"
mkdir -p /run/{sshd,bin} "$HOME/.ssh"
cp -a .config "$XDG_CONFIG_HOME"
# Other accounts may be unable to follow a link into the build directory.
touch /run/bin/mesh
mount --bind "${BINARY:?}" /run/bin/mesh
install -d -o 4711 -g 4711 /run/deploy
install -d -o 4712 -g 4712 /run/locked
printf '%s\n' "root:x:0:0::$HOME:/bin/sh" sshd:x:99:99::/run/sshd:/bin/false deploy:x:4711:4711::/run/deploy:/bin/sh \
    locked:x:4712:4712::/run/locked:/usr/sbin/nologin homeless:x:4713:4713::/run/none:/bin/sh >/run/passwd
printf '%s\n' 'root:*:::::::' 'deploy:*:::::::' 'locked:!:::::::' >/run/shadow
mount --bind /run/passwd /etc/passwd
mount --bind /run/shadow /etc/shadow
printf '%s\n' "Port ${PORT:?}" 'BatchMode yes' 'StrictHostKeyChecking accept-new' 'HashKnownHosts no' \
    'UserKnownHostsFile /run/known' >~/.ssh/config

host=a1.test.example.com
keys=/run/deploy/.ssh/authorized_keys
login_key=$XDG_CONFIG_HOME/mesh/logins/test.example.com.ssh

keygen() { ssh-keygen -q -t ed25519 -N '' -f "$1"; }
setup() { mesh setup ssh --sshd-config sshd_config "$@"; }
admit_ops() { setup ca.pub --account deploy=group:ops "$@"; }
log_in_as_job() { mesh login "${SITE:?}" --ca "${PIN:?}" --token-file token; }
refused() { expect 255 'Permission denied' "$@" true; }
lacks() { [[ $(<output) != *"$1"* ]]; }

# On macOS, only the account itself can do this.
admit_as_deploy() {
    install -m 644 ca.pub /run/ca.pub
    setpriv --reuid 4711 --regid 4711 --clear-groups env -C /run mesh setup ssh ca.pub --account "deploy=$1"
}

# expect CODE TEXT COMMAND...
expect() {
    local code=0
    "${@:3}" &>output || code=$?
    cat output >&2
    [[ $code == "$1" ]]
    grep -qF -- "$2" output
}

configure() {
    printf '%s\n' "ListenAddress 127.0.0.1:$PORT" 'HostKey /run/host' 'PidFile none' 'Subsystem sftp internal-sftp' "$@" >sshd_config
}

# The arguments are variables.
start_sshd() {
    if [[ -v sshd ]]; then
        kill "$sshd"
        wait "$sshd" || true
    fi
    : >sshd.log
    env "$@" "$(command -v sshd)" -D -e -f "$PWD/sshd_config" &>>sshd.log &
    sshd=$!
    until grep -q 'Server listening' sshd.log; do
        kill -0 "$sshd"
        sleep 0.05
    done
}

admission() {
    refused mesh ssh deploy@a1
    expect 0 "changed $keys" admit_ops
    lacks warning
    expect 7 'deploy --help' mesh ssh -tt -l deploy a1 'tty && id -un | tr "\n" " "; echo' --help '; exit 7'
    grep 'ID sso-alice' sshd.log
    grep -F "[$host]" /run/known
    refused mesh ssh root@a1
    refused mesh ssh --identity alice.join deploy@a1
    cp "$login_key" bare
    refused ssh -i bare deploy@127.0.0.1

    # From another address, the certificate would bypass the grants.
    cp "$login_key.pub" bare-cert.pub
    refused ssh -i bare -b 127.0.0.9 deploy@127.0.0.1
    admit_ops --from 127.0.0.8/30 --replace
    ssh -i bare -b 127.0.0.9 deploy@127.0.0.1 true
    admit_ops --replace

    # It ends with the login.
    end=$(TZ=UTC ssh-keygen -L -f bare-cert.pub | sed -n 's/.*Valid: from .* to //p')
    expect 0 "${end}Z" mesh login --list --json
    start_sshd LD_PRELOAD="$(faketime now printenv LD_PRELOAD)" FAKETIME=+13h
    refused mesh ssh deploy@a1
    grep expired sshd.log
    start_sshd

    log_in_as_job
    refused mesh ssh deploy@a1
    expect 1 --replace admit_ops --account deploy=user:job-other
    admit_ops --account deploy=user:job-other --replace
    expect 1 'also admits others' admit_ops --remove
    mesh ssh deploy@a1 true
    keygen next-ca
    expect 0 'no other authorized key' setup next-ca.pub --account deploy=user:job-other --replace
    refused mesh ssh deploy@a1
    expect 0 'no other authorized key' setup --account deploy --remove
    [[ ! -s $keys ]]
}

clients() {
    admit_as_deploy user:job-other
    # These lines are from before the first certificate.
    mesh login alice.join
    mesh ssh-config --append
    mesh logout
    expect 0 'does not use your ssh certificate' log_in_as_job
    refused ssh "deploy@$host"
    expect 0 'now has' mesh ssh-config --append
    lacks warning
    expect 0 'already has' mesh ssh-config --append
    expect 0 'logged in' log_in_as_job
    lacks note:
    scp ca.pub "deploy@$host:copy"
    rsync "deploy@$host:copy" back
    cmp ca.pub back

    # sshd permits six attempts.
    for number in {1..7}; do keygen "agent-$number"; done
    ssh-agent sh -ec 'ssh-add agent-?; mesh ssh deploy@a1 true'

    keygen ~/.ssh/id_ed25519
    cp ~/.ssh/{id_ed25519.pub,authorized_keys}
    ssh "root@$host" true
    mesh ssh root@a1 true
    keygen company
    ssh-keygen -s company -I own -n root ~/.ssh/id_ed25519.pub
    echo "cert-authority $(<company.pub)" >~/.ssh/authorized_keys
    mesh ssh root@a1 true

    expect 1 'install the OpenSSH client' env PATH=/run/bin mesh ssh a1
    expect 2 'not an agent' mesh ssh "a1'/x"
    mesh logout
    expect 2 'mesh login' mesh ssh deploy@a1
}

added_keys() {
    admit_as_deploy group:ops,user:job-other
    eval "$(ssh-agent -s -a /run/agent)"
    keygen own
    ssh-add own
    for end in log_in_as_job 'mesh logout' 'mesh login alice.join'; do
        log_in_as_job
        mesh ssh -o AddKeysToAgent=yes deploy@a1 true
        [[ $(ssh-add -L | wc -l) == 2 ]]
        $end
        [[ $(ssh-add -L) == "$(<own.pub)" ]]
    done
}

files() {
    line=$(admit_ops --dry-run)
    [[ $line == "cert-authority,principals=\"group:ops\",from=\"127.0.0.1,::1\" $(<ca.pub) mesh-setup-ssh" ]]
    expect 0 "$line" setup ca.pub --account missing=group:ops --dry-run
    expect 1 'nothing was changed' admit_ops --account missing=group:ops
    expect 1 'home directory does not exist' admit_ops --account homeless=group:ops
    expect 2 'is a private key' setup "$AUTHORITY" --account deploy=group:ops
    for who in '' = =deploy =user:alice '=group:*' '=group:ops,' '=group:a"'; do
        expect 2 group: setup ca.pub --account "deploy$who"
    done
    expect 2 10.0.0.0/24 admit_ops --from 10.0.0.1/24
    [[ ! -e /run/deploy/.ssh ]]
    admit_ops
    [[ $(stat -c '%u %g %a' /run/deploy/.ssh $keys) == $'4711 4711 700\n4711 4711 600' ]]

    # A link to a file in Latin-1, without a last line end.
    keygen own
    printf '# Jos\351\r\n%s' "$(<own.pub)" >before
    install -o 4711 -g 4711 -m 640 before /run/deploy/dotfile
    ln -sf ../dotfile $keys
    admit_ops
    expect 0 'no change' admit_ops
    [[ -L $keys && $(stat -Lc '%u %a' $keys) == '4711 640' ]]
    mesh ssh deploy@a1 true
    ssh -i own deploy@127.0.0.1 true
    [[ $(admit_ops --remove --dry-run) == "$line" ]]
    admit_ops --remove
    echo | cat before - | cmp - $keys
    refused mesh ssh deploy@a1

    # The links of an account lend it no rights of root.
    install -m 644 before ~/.ssh/authorized_keys
    ln -sf ~/.ssh/authorized_keys $keys
    expect 1 'belongs to another account' admit_ops
    cmp before ~/.ssh/authorized_keys
    rm ~/.ssh/authorized_keys
    expect 1 'broken link' admit_ops
    rm -r /run/deploy/.ssh
    ln -s ~/.ssh /run/deploy/.ssh
    expect 1 'Permission denied' admit_ops
    [[ ! -e ~/.ssh/authorized_keys ]]
    rm /run/deploy/.ssh

    # A full disk.
    mkdir /run/deploy/.ssh
    mount -t tmpfs -o nr_blocks=1,uid=4711,mode=700 tmpfs /run/deploy/.ssh
    install -o 4711 -m 600 before $keys
    expect 1 'No space left' admit_ops
    cmp before $keys
    [[ $(ls -A /run/deploy/.ssh) == authorized_keys ]]
}

settings() {
    chmod o+w /run/deploy
    expect 0 'chmod go-w /run/deploy' admit_ops
    refused mesh ssh deploy@a1
    chmod go-w /run/deploy
    mesh ssh deploy@a1 true

    expect 0 "usermod --password '*' locked" setup ca.pub --account locked=group:ops
    grep nologin output
    refused mesh ssh locked@a1

    configure 'PermitRootLogin no' 'Match User deploy' 'AuthorizedKeysFile /run/common /run/keys/%u'
    start_sshd
    expect 0 PermitRootLogin setup ca.pub --account root=group:ops
    refused mesh ssh deploy@a1
    expect 0 'changed /run/keys/deploy' admit_ops
    [[ ! -e /run/common && $(stat -c '%u %a' /run/keys/deploy) == '0 644' ]]
    mesh ssh deploy@a1 true

    for files in none /run/common; do
        configure "AuthorizedKeysFile $files"
        expect 1 'no file that is only for deploy' admit_ops
    done
    configure 'Mistyped yes'
    expect 1 Mistyped admit_ops
    mount --bind sshd_config /etc/ssh/sshd_config
    expect 0 'assuming the defaults' mesh setup ssh --account deploy --remove
    expect 1 'may read others' mesh setup ssh --account deploy --remove
}

trap 'cat sshd.log >&2' EXIT
mesh certs ssh-ca "${AUTHORITY:?}" >ca.pub
keygen /run/host
configure
start_sshd
"$1"
