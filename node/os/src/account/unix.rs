//! The user database, and the effective ids of the process.

use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use nix::unistd::{Uid, User};

use super::Account;

pub(super) fn find(name: &str) -> io::Result<Option<Account>> {
    let local = User::from_name(name)?.map(|user| Account {
        name: user.name,
        uid: user.uid.as_raw(),
        gid: user.gid.as_raw(),
        home: user.dir,
        shell: user.shell,
    });
    Ok(local.or_else(|| find_in_directory(name)))
}

/// A static binary cannot load the modules of NSS, such as that of LDAP.
fn find_in_directory(name: &str) -> Option<Account> {
    let output = Command::new("getent").args(["passwd", "--", name]).output();
    let line = String::from_utf8(output.ok()?.stdout).ok()?;
    match Vec::from_iter(line.trim_end().split(':'))[..] {
        [found, _, uid, gid, _, home, shell] if found == name => Some(Account {
            name: name.to_owned(),
            uid: uid.parse().ok()?,
            gid: gid.parse().ok()?,
            home: home.into(),
            shell: shell.into(),
        }),
        _ => None,
    }
}

pub(super) fn with_rights<T>(
    account: &Account,
    work: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let own = Uid::effective();
    if own.as_raw() == account.uid {
        return work();
    }
    // On macOS, nix has no function that drops the groups of root.
    #[cfg(linux)]
    if own.is_root() {
        use nix::unistd::{Gid, getgroups, initgroups, setegid, seteuid, setgroups};

        let (group, groups) = (Gid::effective(), getgroups()?);
        initgroups(&std::ffi::CString::new(&*account.name)?, account.gid.into())?;
        let changed = setegid(account.gid.into()).and_then(|()| seteuid(account.uid.into()));
        let result = changed.map_err(io::Error::from).and_then(|()| work());
        seteuid(own)?;
        setegid(group)?;
        setgroups(&groups)?;
        return result;
    }
    let or_root = if cfg!(linux) && account.uid != 0 {
        " or as root"
    } else {
        ""
    };
    let why = format!("this command must run as {}{or_root}", account.name);
    Err(io::Error::new(ErrorKind::PermissionDenied, why))
}

pub(super) fn is_exclusive(metadata: &Metadata, uid: u32) -> bool {
    const WRITABLE_BY_OTHERS: u32 = 0o022;
    [0, uid].contains(&metadata.uid()) && metadata.mode() & WRITABLE_BY_OTHERS == 0
}
