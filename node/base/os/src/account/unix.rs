//! The user database, and the effective ids of the process.

use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use nix::unistd::{Uid, User};

use super::{Account, Owner};

impl Owner {
    pub(crate) fn of(uid: u32) -> Self {
        let read = |path| std::fs::read_to_string(path).ok();
        let overflow =
            read("/proc/sys/kernel/overflowuid").and_then(|text| text.trim().parse().ok());
        let map = read("/proc/self/uid_map").filter(|_| uid == overflow.unwrap_or(65534));
        Self::in_namespace(uid, Uid::effective().as_raw(), map.as_deref())
    }

    /// A user namespace shows all accounts that it does not map with one number. If `uid` is that number, `map` is the
    /// text of `uid_map`.
    fn in_namespace(uid: u32, own: u32, map: Option<&str>) -> Self {
        if let Some(map) = map {
            let column = |index| {
                map.lines()
                    .filter_map(move |line| line.split_whitespace().nth(index))
            };
            let maps_root = column(1).any(|outside| outside == "0");
            let maps_all = column(2).any(|count| count.parse() == Ok(u32::MAX));
            if !maps_all && (uid == own || !maps_root) {
                return Self::Unknown;
            }
        }
        match uid {
            0 => Self::Root,
            _ if uid == own => Self::Own,
            _ => Self::Other,
        }
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unmapped_account_is_never_taken_for_the_own() {
        const NOBODY: u32 = 65534;
        for (uid, own, map, expected) in [
            (0, 990, None, Owner::Root),
            (990, 990, None, Owner::Own),
            (991, 990, None, Owner::Other),
            (NOBODY, NOBODY, Some("0 0 4294967295"), Owner::Own),
            // A unit with PrivateUsers=yes.
            (NOBODY, 990, Some("0 0 1\n990 990 1"), Owner::Other),
            (NOBODY, NOBODY, Some("0 0 1\n65534 65534 1"), Owner::Unknown),
            // A pod with a user namespace, to which the container runtime is unmapped.
            (NOBODY, 990, Some("0 131072 65536"), Owner::Unknown),
        ] {
            assert_eq!(Owner::in_namespace(uid, own, map), expected, "{map:?}");
        }
    }
}
