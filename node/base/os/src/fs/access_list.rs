//! Judges and composes the access lists of Windows, without calling the system. Accounts are SIDs in their text form.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::ServiceRights;

pub(super) const EVERYONE: &str = "S-1-1-0";
pub(super) const ADMINISTRATORS: &str = "S-1-5-32-544";
const SYSTEM: &str = "S-1-5-18";
/// In an entry, the current owner of the file.
const OWNER_RIGHTS: &str = "S-1-3-4";
const SERVICE_PREFIX: &str = "S-1-5-80-";
/// The service that installs parts of Windows, and has an entry in Program Files.
const TRUSTED_INSTALLER: &str = "S-1-5-80-956008885-3418522649-1831038044-1853292631-2271478464";
/// Packaged applications. Such an entry has an effect only if the user of the application has access too.
const PACKAGE_PREFIX: &str = "S-1-15-";

pub(super) const FULL_CONTROL: u32 = 0x001f_01ff;
const MODIFY: u32 = 0x0013_01bf;
const READ_AND_LIST: u32 = 0x0012_00a9;
/// `FILE_READ_DATA`, `GENERIC_READ` and `GENERIC_ALL`.
const READS: u32 = 0x9000_0001;
/// `WRITE_DAC` and `WRITE_OWNER`, with which an account can give itself any right.
const TAKES_CONTROL: u32 = 0x000c_0000;
/// `FILE_WRITE_DATA`, `FILE_APPEND_DATA`, `DELETE`, `GENERIC_WRITE` and `GENERIC_ALL`.
const CHANGES_FILE: u32 = 0x5001_0006;
/// `FILE_DELETE_CHILD` and `GENERIC_ALL`.
const REPLACES_FILES: u32 = 0x1000_0040;
/// `FILE_ADD_FILE` and `GENERIC_WRITE`.
const ADDS_FILES: u32 = 0x4000_0002;

/// What a list protects.
#[derive(Debug, Clone, Copy)]
pub(super) enum Object {
    File,
    Directory,
    /// A directory in which a new file has an effect.
    IncludedDirectory,
}

/// The accounts that may have access besides the system.
#[derive(Debug)]
pub(super) struct Trusted {
    /// The user of this process. With a `service`, it counts only as the owner of a file: Explorer gives a user an entry
    /// of its own when an administrator opens the folder, and that entry needs no elevation.
    pub(super) user: String,
    /// Without one, each single service is trusted.
    pub(super) service: Option<String>,
}

impl Trusted {
    pub(super) fn user(user: String) -> Self {
        Self {
            user,
            service: None,
        }
    }
}

/// An entry that applies to the file itself, and not only to those that inherit it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) account: String,
    pub(super) rights: u32,
    pub(super) is_allowed: bool,
}

/// The owner and the entries of a file, in the order in which Windows applies them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AccessList {
    pub(super) owner: String,
    pub(super) entries: Vec<Entry>,
}

impl Entry {
    pub(super) fn allow(account: &str, rights: u32) -> Self {
        Self {
            account: account.to_owned(),
            rights,
            is_allowed: true,
        }
    }
}

impl AccessList {
    fn expects(&self, account: &str, Trusted { user, service }: &Trusted) -> bool {
        let is_trusted = match service {
            None => is_trusted(account, user),
            Some(service) => {
                is_system(account)
                    || [service, TRUSTED_INSTALLER].contains(&account)
                    || account == user && self.owner == *user
            }
        };
        is_trusted || account == OWNER_RIGHTS || account.starts_with(PACKAGE_PREFIX)
    }

    /// Returns the untrusted accounts that can read the file, other than its owner.
    pub(super) fn other_readers(&self, trusted: &Trusted) -> Vec<&str> {
        let mut readers = Vec::new();
        for (index, entry) in self.entries.iter().enumerate() {
            let account = entry.account.as_str();
            let denies = |earlier: &Entry| {
                !earlier.is_allowed
                    && earlier.rights & READS != 0
                    && [account, EVERYONE].contains(&earlier.account.as_str())
            };
            let reads = entry.rights & READS != 0 && !self.entries[..index].iter().any(denies);
            let is_expected = self.expects(account, trusted) || account == self.owner;
            if entry.is_allowed
                && (reads || entry.rights & TAKES_CONTROL != 0)
                && !is_expected
                && !readers.contains(&account)
            {
                readers.push(account);
            }
        }
        readers
    }

    /// Returns the untrusted accounts that can change the file, or replace the files of the directory. The owner can,
    /// because it may change the list.
    pub(super) fn other_writers(&self, trusted: &Trusted, object: Object) -> Vec<&str> {
        let changes = match object {
            Object::File => CHANGES_FILE,
            Object::Directory => REPLACES_FILES,
            Object::IncludedDirectory => REPLACES_FILES | ADDS_FILES,
        };
        let writes =
            |entry: &&Entry| entry.is_allowed && entry.rights & (changes | TAKES_CONTROL) != 0;
        let granted = self
            .entries
            .iter()
            .filter(writes)
            .map(|entry| entry.account.as_str());
        let mut writers = Vec::new();
        for account in granted.chain([self.owner.as_str()]) {
            if !self.expects(account, trusted) && !writers.contains(&account) {
                writers.push(account);
            }
        }
        writers
    }

    /// Returns the arguments of `icacls` that remove the other readers. If the file was readable only through their
    /// entries, the user gets one.
    pub(super) fn removal(&self, trusted: &Trusted) -> Vec<String> {
        let user = trusted.user.as_str();
        let mut arguments = vec!["/remove:g".to_owned()];
        let readers = self.other_readers(trusted);
        arguments.extend(readers.iter().map(|account| format!("*{account}")));
        let keeps_access = |entry: &Entry| {
            entry.is_allowed && (entry.account == user || is_service(&entry.account))
        };
        if !self.entries.iter().any(keeps_access) {
            arguments.extend(["/grant".to_owned(), format!("*{user}:F")]);
        }
        arguments
    }

    /// Returns the entries of a private file of `user`, which has inherited this list.
    pub(super) fn private(&self, user: &str) -> Vec<Entry> {
        let accounts = || self.entries.iter().map(|entry| entry.account.as_str());
        let is_of_service = accounts().any(is_service)
            && accounts().all(|account| is_service(account) || is_system(account));
        if is_of_service {
            return self.entries.clone();
        }
        // The user is named, because the files of an elevated process belong to Administrators.
        let mut entries = service_entries(None);
        entries.extend((!is_system(user)).then(|| Entry::allow(user, FULL_CONTROL)));
        entries
    }

    /// Returns entries that give the same accounts access to a file with another owner.
    pub(super) fn for_successor(&self) -> Vec<Entry> {
        let mut entries = self.entries.clone();
        for entry in &mut entries {
            if entry.account == OWNER_RIGHTS {
                entry.account.clone_from(&self.owner);
            }
        }
        entries
    }
}

/// Returns the entries of a directory for SYSTEM, Administrators and a service.
pub(super) fn service_entries(service: Option<(&str, ServiceRights)>) -> Vec<Entry> {
    let system = [SYSTEM, ADMINISTRATORS].map(|account| Entry::allow(account, FULL_CONTROL));
    let service = service.map(|(account, rights)| match rights {
        ServiceRights::Read => Entry::allow(account, READ_AND_LIST),
        ServiceRights::Write => Entry::allow(account, MODIFY),
    });
    system.into_iter().chain(service).collect()
}

/// Returns a list in the Security Descriptor Definition Language. It inherits nothing, and that of a directory is
/// inherited by all its content.
pub(super) fn to_sddl(entries: &[Entry], is_directory: bool) -> String {
    let flags = if is_directory { "OICI" } else { "" };
    let entries = entries.iter().map(|entry| {
        let kind = if entry.is_allowed { 'A' } else { 'D' };
        format!("({kind};{flags};{:#x};;;{})", entry.rights, entry.account)
    });
    format!("D:P{}", entries.collect::<String>())
}

/// Returns the SID of `NT SERVICE\NAME`. Windows derives it from the name, but looks it up only while the service exists.
pub(super) fn service_sid(account: &str) -> Option<String> {
    let account = account.to_ascii_uppercase();
    let name = account.strip_prefix(r"NT SERVICE\")?;
    let name = Vec::from_iter(name.encode_utf16().flat_map(u16::to_le_bytes));
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, &name);
    let (parts, _) = hash.as_ref().as_chunks::<4>();
    let parts = Vec::from_iter(
        parts
            .iter()
            .map(|part| u32::from_le_bytes(*part).to_string()),
    );
    Some(format!("{SERVICE_PREFIX}{}", parts.join("-")))
}

/// Whether the account is `user`, the system or a single service, which only an administrator can install.
pub(super) fn is_trusted(account: &str, user: &str) -> bool {
    account == user || is_system(account) || is_service(account)
}

fn is_system(account: &str) -> bool {
    [SYSTEM, ADMINISTRATORS].contains(&account)
}

/// `S-1-5-80-0` is the group of all services.
fn is_service(account: &str) -> bool {
    account
        .strip_prefix(SERVICE_PREFIX)
        .is_some_and(|rest| rest.contains('-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALICE: &str = "S-1-5-21-1-2-3-1001";
    const BOB: &str = "S-1-5-21-1-2-3-1002";
    const USERS: &str = "S-1-5-32-545";
    const SERVICE: &str = "S-1-5-80-1-2-3-4-5";

    /// A file of an elevated process, with further entries after those of the system.
    fn list(further: &[Entry]) -> AccessList {
        AccessList {
            owner: ADMINISTRATORS.to_owned(),
            entries: [&service_entries(None), further].concat(),
        }
    }

    fn alice() -> Trusted {
        Trusted::user(ALICE.into())
    }

    fn read(account: &str) -> Entry {
        Entry::allow(account, READ_AND_LIST)
    }

    fn deny(account: &str) -> Entry {
        Entry {
            is_allowed: false,
            ..read(account)
        }
    }

    #[test]
    fn writers_include_the_owner_but_no_reader() {
        let mut entries = service_entries(Some(("S-1-5-80-1-2-3-4-5", ServiceRights::Write)));
        let others = [
            ("reader", READ_AND_LIST),
            ("editor", MODIFY),
            ("me", FULL_CONTROL),
        ];
        entries.extend(others.map(|(account, rights)| Entry::allow(account, rights)));
        let owner = "owner".to_owned();
        let list = AccessList { owner, entries };
        let writers = |object| list.other_writers(&Trusted::user("me".into()), object);
        assert_eq!(writers(Object::File), ["editor", "owner"]);
        assert_eq!(writers(Object::Directory), ["owner"]);
        assert_eq!(writers(Object::IncludedDirectory), ["editor", "owner"]);
    }

    #[test]
    fn the_files_of_a_service_are_for_no_other_service_or_user() {
        let other = "S-1-5-80-6-7-8-9-10";
        let trusted = Trusted {
            service: Some(SERVICE.into()),
            ..alice()
        };
        let accounts = [SERVICE, TRUSTED_INSTALLER, other, ALICE];
        let mut list = list(&accounts.map(|account| Entry::allow(account, MODIFY)));
        assert_eq!(list.other_readers(&trusted), [other, ALICE]);
        assert_eq!(list.other_writers(&trusted, Object::File), [other, ALICE]);
        list.owner = ALICE.into();
        assert_eq!(list.other_writers(&trusted, Object::File), [other]);
    }

    #[test]
    fn other_readers_are_found() {
        for (entries, readers) in [
            (vec![read(ALICE), read(SERVICE)], vec![]),
            (vec![read(OWNER_RIGHTS), read("S-1-15-2-1")], vec![]),
            (vec![read(USERS), read(BOB), read(USERS)], vec![USERS, BOB]),
            (vec![read("S-1-5-80-0")], vec!["S-1-5-80-0"]),
            (vec![Entry::allow(EVERYONE, 0x8000_0000)], vec![EVERYONE]),
            // Attributes only, and the right to change the list.
            (vec![Entry::allow(BOB, 0x0012_0080)], vec![]),
            (vec![Entry::allow(BOB, 0x0004_0000)], vec![BOB]),
            (vec![deny(BOB), read(BOB)], vec![]),
            (vec![deny(EVERYONE), read(BOB)], vec![]),
            (vec![read(BOB), deny(BOB)], vec![BOB]),
            (vec![deny(BOB), read(USERS)], vec![USERS]),
        ] {
            assert_eq!(
                list(&entries).other_readers(&alice()),
                readers,
                "{entries:?}"
            );
        }
        let mut of_bob = list(&[read(BOB)]);
        of_bob.owner = BOB.to_owned();
        assert!(of_bob.other_readers(&alice()).is_empty());
    }

    #[test]
    fn the_remedy_does_not_lock_the_user_out() {
        let removal = |entries: &[Entry]| list(entries).removal(&alice()).join(" ");
        let remove = format!("/remove:g *{USERS}");
        assert_eq!(
            removal(&[read(USERS)]),
            format!("{remove} /grant *{ALICE}:F")
        );
        assert_eq!(removal(&[read(USERS), read(ALICE)]), remove);
        assert_eq!(removal(&[read(USERS), read(SERVICE)]), remove);
    }

    #[test]
    fn a_private_file_is_for_its_user_or_for_the_service_of_its_directory() {
        let of_alice = list(&[Entry::allow(ALICE, FULL_CONTROL)]).entries;
        for inherited in [vec![], vec![read(USERS)], vec![read(SERVICE), read(BOB)]] {
            assert_eq!(list(&inherited).private(ALICE), of_alice, "{inherited:?}");
        }
        assert_eq!(list(&[]).private(SYSTEM), list(&[]).entries);
        let state = list(&[Entry::allow(SERVICE, MODIFY)]);
        for writer in [ALICE, SERVICE] {
            assert_eq!(state.private(writer), state.entries);
        }
    }

    #[test]
    fn a_successor_names_the_previous_owner() {
        let mut old = list(&[deny(BOB), read(OWNER_RIGHTS)]);
        old.owner = ALICE.to_owned();
        assert_eq!(old.for_successor(), list(&[deny(BOB), read(ALICE)]).entries);
    }

    #[test]
    fn lists_are_protected_and_those_of_directories_are_inherited() {
        assert_eq!(
            to_sddl(&[deny(USERS)], false),
            "D:P(D;;0x1200a9;;;S-1-5-32-545)"
        );
        for (rights, mask) in [
            (ServiceRights::Read, "0x1200a9"),
            (ServiceRights::Write, "0x1301bf"),
        ] {
            assert_eq!(
                to_sddl(&service_entries(Some((SERVICE, rights))), true),
                format!(
                    "D:P(A;OICI;0x1f01ff;;;S-1-5-18)(A;OICI;0x1f01ff;;;S-1-5-32-544)(A;OICI;{mask};;;{SERVICE})"
                )
            );
        }
    }

    #[test]
    fn the_sid_of_a_service_is_the_one_that_windows_derives() {
        assert_eq!(
            service_sid(r"NT SERVICE\TrustedInstaller").unwrap(),
            TRUSTED_INSTALLER
        );
        assert_eq!(service_sid("alice"), None);
    }
}
